library(survival)
library(sandwich)
d$site <- factor(d$site)
d$sparse <- d$died * !(d$site == 1 & d$treated == 1)  # one site's hazard ratio is 0
d$partial <- d$treated * (d$site != 1)  # one site treats nobody
cox <- function(f, ...) suppressWarnings(coxph(f, d, control = coxph.control(1e-14, 1e-15, 60), ...))
model <- function(f, family) {
  fit <- glm(f, family, d, epsilon = 1e-14)
  do.call(glm, list(f, family, d, start = coef(fit)))  # so that the weights are those at the estimates
}
wald <- function(fit, v = vcov(fit), df = Inf) {
  k <- c("stageII", "stageIII")
  b <- coef(fit)[k]
  chi <- drop(b %*% solve(v[k, k], b))
  list(covariance = unname(v), test = c(if (is.finite(df)) chi / 2 else chi, pf(chi / 2, 2, df, lower.tail = FALSE)),
       contrast = unname(c(diff(b), sqrt(c(-1, 1) %*% v[k, k] %*% c(-1, 1)))))
}
by_site <- function(small, large) {
  k <- grep(":", names(coef(large)))
  df <- sum(!is.na(coef(large))) - length(coef(small))
  chi <- 2 * as.numeric(logLik(large) - logLik(small))
  test <- if (class(large)[1] == "lm") unlist(anova(small, large)[2, 5:6]) else c(chi, pchisq(chi, df, lower.tail = FALSE))
  list(estimates = unname(coef(large)[k]), errors = unname(sqrt(diag(vcov(large)))[k]), df = df, test = unname(test))
}
cox_by_site <- function(event, term, others = "age + stage +") {
  f <- paste0("Surv(time, ", event, ") ~ ", others, " strata(site) + ", term)
  by_site(cox(as.formula(f)), cox(as.formula(paste0(f, ":site"))))
}
f <- Surv(time, died) ~ age + stage + treated + strata(site)
linear <- lm(pressure ~ age + stage + treated, d)
logistic <- model(ill ~ age + stage + treated, binomial)
quasi <- model(visits ~ age + stage + treated, quasipoisson)
s <- summary(linear)
with_sites <- lm(pressure ~ site + age + stage + treated, d)
curved <- cox(Surv(time, died) ~ splines::ns(age, knots = c(55, 65), Boundary.knots = c(40, 80)) + stage * treated + strata(site))
result <- list(
  formula = sapply(list(1:3, 4:5, 7:8), function(k) coef(curved)[k] %*% solve(vcov(curved)[k, k], coef(curved)[k])),
  wald = list(
    cox = wald(cox(f)), robust_cox = wald(cox(f, robust = TRUE)), linear = wald(linear, df = 595),
    logistic = wald(logistic), quasi = wald(quasi, df = 595),
    clustered = wald(logistic, vcovCL(logistic, d$family, type = "HC0", cadjust = FALSE))
  ),
  aic = AIC(cox(f)),
  linear = unname(c(s$adj.r.squared, s$fstatistic[1], pf(s$fstatistic[1], 4, 595, lower.tail = FALSE))),
  within = unname(unlist(anova(lm(pressure ~ site, d), with_sites)[2, 5:6])),
  by_site = list(
    cox = cox_by_site("died", "treated"), alone = cox_by_site("died", "treated", ""),
    sparse = cox_by_site("sparse", "treated"), partial = cox_by_site("died", "partial"),
    logistic = by_site(model(ill ~ site + age + stage + treated, binomial), model(ill ~ site + age + stage + treated:site, binomial)),
    poisson = by_site(model(visits ~ site + age + stage + treated, poisson), model(visits ~ site + age + stage + treated:site, poisson)),
    factor = by_site(with_sites, lm(pressure ~ site + age + treated + site:stage, d))
  )
)
