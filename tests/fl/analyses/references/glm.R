# Weights, binomial counts, quasi-Poisson and Firth's correction.
d$spared <- d$ill * (d$stage != "III")
d$old <- as.numeric(d$age > 70)
terms <- ~ age + treated + stage

fit <- function(formula, family, weighted = TRUE, variance = vcov, ...) {
  model <- function(start) {
    arguments <- list(update(terms, formula), family, d, if (weighted) d$weight, start = start, maxit = 5000, ...)
    suppressWarnings(do.call(glm, c(arguments, epsilon = 1e-11)))
  }
  m <- model(coef(model(NULL)))  # glm reports the weights of its last but one iteration
  kept <- if ("factor(site)1" %in% names(coef(m))) 2:5 else 1:5
  figures <- list(deviance = deviance(m))
  if (!inherits(m, "brglmFit") && 1 %in% kept) figures$null_deviance <- m$null.deviance
  if (family %in% c("gaussian", "quasipoisson")) figures$dispersion <- summary(m)$dispersion
  is_rounded <- family == "binomial" && weighted && all(m$y %in% 0:1)  # R's likelihood rounds these weights
  if (family != "quasipoisson" && !is_rounded) figures$log_likelihood <- as.numeric(logLik(m))
  list(coefficient = coef(m)[kept], std_error = sqrt(diag(variance(m)))[kept],
       p_value = if (identical(variance, vcov)) coef(summary(m))[kept, 4], summary = figures)
}
firth <- function(...) fit(..., method = brglm2::brglmFit, type = "AS_mean")
clustered <- function(m) sandwich::vcovCL(m, d$family, type = "HC0", cadjust = FALSE)

result <- list(
  linear = fit(pressure ~ ., "gaussian"),
  linear_sites = fit(pressure ~ . + factor(site), "gaussian"),
  logistic = fit(ill ~ . + offset(years), "binomial"),
  logistic_robust = fit(ill ~ ., "binomial", variance = sandwich::sandwich),
  poisson = fit(visits ~ . + offset(log(years)), "poisson"),
  counts = fit(cbind(successes, trials - successes) ~ ., "binomial", FALSE),
  counts_sites = fit(cbind(successes, trials - successes) ~ . + factor(site), "binomial"),
  quasi = fit(visits ~ . + offset(log(years)), "quasipoisson", FALSE),
  quasi_sites = fit(visits ~ . + factor(site), "quasipoisson"),
  quasi_clustered = fit(visits ~ ., "quasipoisson", variance = clustered),
  firth_level = firth(spared ~ ., "binomial", FALSE),
  firth_complete = firth(old ~ ., "binomial", FALSE, slowit = 0.3),
  firth_counts = firth(cbind(successes, trials - successes) ~ ., "binomial"),
  firth_poisson = firth(spared ~ . + offset(log(years)), "poisson", FALSE)
)
