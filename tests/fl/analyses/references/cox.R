library(survival)

d$copies <- ceiling(d$weight)
exact <- coxph.control(eps = 1e-13, toler.chol = 1e-14, iter.max = 50)
plain <- Surv(time, died) ~ age + treated + stage + strata(site)
late <- Surv(entry, time, died) ~ age + treated + stage + strata(site)
layered <- Surv(time, died) ~ age + treated + stage + strata(site, sex, ill)
both <- Surv(entry, time, died) ~ age + treated + stage + strata(site, sex)

describe <- function(fit) list(
  estimate = unname(coef(fit)),
  std_error = unname(sqrt(diag(vcov(fit)))),
  log_likelihood = fit$loglik[2],
  likelihood_ratio = 2 * diff(fit$loglik),
  c_index = unname(fit$concordance["concordance"]),
  zph = sapply(c("identity", "log"), function(it) unname(cox.zph(fit, it)$table), simplify = FALSE)
)

result <- lapply(list(
  plain = coxph(plain, d, control = exact),
  breslow = coxph(plain, d, ties = "breslow", control = exact),
  entry = coxph(late, d, control = exact),
  strata = coxph(layered, d, control = exact),
  weights = coxph(plain, d, weights = weight, robust = TRUE, control = exact),
  copies = coxph(plain, d, weights = copies, control = exact),
  all_efron = coxph(both, d, weights = weight, cluster = family, control = exact),
  all_breslow = coxph(both, d, weights = weight, cluster = family, ties = "breslow", control = exact)
), describe)
