# Fits each line of cases.tsv on SEED.csv, and writes the results to SEED.out. See test_differential.py.
library(splines)
library(survival)

cases <- read.delim("cases.tsv", quote = "")
types <- c(start = "Date", end = "Date", arm = "factor", sex = "factor")
for (case in split(cases, cases$seed)) {
  table <- read.csv(paste0(case$seed, ".csv"), na.strings = "", colClasses = types)
  table <- table[which(eval(str2lang(case$filter), table)), ]
  formula <- as.formula(case$formula)
  frame <- try(model.frame(formula, table), silent = TRUE)
  fit <- try(silent = TRUE, if (case$family == "cox") {
    coxph(formula, table, control = coxph.control(eps = 1e-11, iter.max = 50))
  } else {
    # glm derives its tolerance for aliasing from epsilon, and with the smaller one can miss a constant column.
    fits <- lapply(c(1e-12, 1e-10), function(epsilon) glm(formula, case$family, table, epsilon = epsilon, maxit = 50))
    if (fits[[1]]$rank == fits[[2]]$rank) fits[[1]] else fits[[2]]
  })
  result <- list(rows = if (is.data.frame(frame)) as.integer(rownames(frame)) - 1)
  if (!inherits(fit, "try-error")) {
    result$coefficients <- coef(fit)
    result$errors <- sqrt(diag(vcov(fit)))
    result$fitted <- if (case$family == "cox") fit$linear.predictors else fitted(fit)
  }
  numbers <- vapply(result, function(values) paste(sprintf("%.17g", as.numeric(values)), collapse = " "), "")
  writeLines(paste(names(result), numbers), paste0(case$seed, ".out"))
}
