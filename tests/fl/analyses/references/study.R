# The subgroups' estimates and the test of interaction, from one model in which everything differs by subgroup.
library(survival)
d <- subset(d, age >= 40)
result <- lapply(list(stage = d$stage, "bmi >= 27" = factor(d$bmi >= 27)), function(g) {
  d$g <- g
  fit <- coxph(Surv(time, died) ~ g:treated + g:age + strata(site, g), d, eps = 1e-11)
  own <- seq_len(nlevels(g))
  b <- unname(coef(fit)[own])
  v <- unname(vcov(fit)[own, own])
  differences <- diff(diag(length(own)))
  wald <- mahalanobis(drop(differences %*% b), FALSE, differences %*% v %*% t(differences))
  list(coefficient = b, std_error = sqrt(diag(v)), rows = as.vector(table(g)),
       p = unname(pchisq(wald, length(own) - 1, lower.tail = FALSE)))
})
