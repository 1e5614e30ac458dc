library(survival)
groups <- c(list(d), unname(split(d, d$stage)))
over_pairs <- function(x, distance) mean(combn(split(x, d$stage), 2, function(pair) distance(pair[[1]], pair[[2]])))
number <- function(name) list(
  figures = t(sapply(groups, function(group) {
    x <- na.omit(group[[name]])
    unname(c(length(x), nrow(group) - length(x), mean(x), sd(x), quantile(x, 1:3 / 4)))
  })),
  smd = over_pairs(d[[name]], function(a, b) {
    abs(mean(a, na.rm = TRUE) - mean(b, na.rm = TRUE)) / sqrt((var(a, na.rm = TRUE) + var(b, na.rm = TRUE)) / 2)
  })
)
category <- function(name) list(
  counts = c(t(cbind(table(d[[name]]), table(d[[name]], d$stage)))),
  smd = over_pairs(factor(d[[name]]), function(a, b) {
    p <- c(prop.table(table(a)))[-1]
    q <- c(prop.table(table(b)))[-1]
    sqrt(mahalanobis(p, q, (diag(p + q, length(p)) - p %o% p - q %o% q) / 2))
  })
)
curve <- function(y) {
  fit <- survfit(y ~ treated, d, conf.type = "log-log")
  at <- summary(fit, times = c(6, 12, 24))
  # survdiff takes no entry times, so each risk set becomes a stratum.
  sets <- survSplit(Surv(from, time, died) ~ ., cbind(d, from = if (ncol(y) == 3) d$entry else 0), cut = 1:70)
  list(
    figures = cbind(at$n.risk, at$surv, at$lower, at$upper),
    tests = c(
      survdiff(Surv(time, died) ~ treated + strata(time), sets)$chisq,
      survdiff(Surv(time, died) ~ treated + strata(time, site), sets)$chisq
    )
  )
}
result <- list(
  numbers = sapply(c("age", "marker", "bmi", "visits"), number, simplify = FALSE),
  categories = sapply(c("sex", "site", "ill"), category, simplify = FALSE),
  curve = curve(Surv(d$time, d$died)),
  delayed = curve(Surv(d$entry, d$time, d$died))
)
