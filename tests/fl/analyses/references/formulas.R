library(survival)
library(splines)

describe <- function(fit, formula, family, predictions) list(
  formula = formula, family = family, names = I(names(coef(fit))), coefficients = I(unname(coef(fit))),
  errors = I(unname(sqrt(diag(vcov(fit))))), predictions = unname(head(predictions, 4))
)
regression <- function(family, formula) {
  fit <- glm(as.formula(formula), family, d)
  for (again in 1:2) fit <- update(fit, start = replace(coef(fit), is.na(coef(fit)), 0))  # vcov() lags by one iteration
  describe(fit, formula, family, fitted(fit))
}
cox <- function(formula) {
  fit <- coxph(as.formula(paste(formula, "+ strata(site)")), d, eps = 1e-11)
  describe(fit, formula, "cox", fit$linear.predictors - mean(fit$linear.predictors))
}

result <- list(
  regression("binomial", "ill ~ treated * stage + log(marker) + I((age - 60)/10) + bmi"),
  regression("binomial", "pressure > 135 ~ (sex + stage + age)^2 - sex:age"),
  regression("binomial", "ill ~ cut(age, c(0, 55, 65, Inf)) * sex + cut(time, c(1, 12, 70), right = FALSE, include.lowest = TRUE)"),
  regression("binomial", "cbind(successes, trials - successes) ~ stage/age + sqrt(marker)"),
  regression("binomial", "cbind(successes, trials) ~ factor(site, levels = c(2, 0, 1, 3))"),
  regression("gaussian", "log(pressure) ~ poly(age, 3) * sex + scale(marker) + scale(years, scale = FALSE) + scale(time, 20, 12)"),
  regression("gaussian", "pressure ~ poly(marker, 5) + poly(age, 2, raw = TRUE)"),
  regression("gaussian", "pressure ~ sex:stage"),
  regression("gaussian", "pressure - age ~ age:sex + stage:sex + floor(years) + abs(marker - 3) + exp(-weight^2)"),
  regression("gaussian", "pressure ~ ns(age, knots = 60, Boundary.knots = c(40, 80)) + ns(log(marker), knots = c(0.2, 0.6, 1, 1.3, 1.8), Boundary.knots = c(-1, 3))"),
  regression("poisson", 'visits ~ relevel(stage, ref = "II") + log2(marker) + pmax(age - 60, 0) + offset(log(years))'),
  regression("poisson", 'visits ~ I(stage %in% c("I", "III") & !sex == "f" | age >= 70) + ifelse(start < "2018-01-01", years, 0) + log(as.numeric(end - start))'),
  cox("Surv(end - start, died) ~ treated * sex + ns(age, knots = c(55, 65), Boundary.knots = c(40, 80))"),
  cox("Surv(entry, time, died == 1) ~ scale(age) + treated + strata(sex, marker > 3)"),
  cox("Surv(pmin(time, 24), died == 1 & time <= 24) ~ treated * ns(age, knots = c(50, 60, 70), Boundary.knots = c(30, 90))")
)
