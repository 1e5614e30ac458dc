library(pROC)
library(sandwich)
first <- with(d, 0.02 * (age - 60) + 0.03 * (pressure - 130) - 0.4 * treated)
second <- with(d, 0.01 * (age - 60) + 0.1 * marker - 0.6)
curves <- lapply(list(first, second), function(score) roc(d$ill, score, direction = "<", quiet = TRUE))
test <- roc.test(curves[[1]], curves[[2]], method = "delong", paired = TRUE)
mean_of <- function(values) {
  fit <- lm(values ~ 1)
  list(value = mean(values), by_row = sqrt(vcov(fit)[1]), by_family = sqrt(vcovCL(fit, cluster = d$family)[1]))
}
hit <- function(score) as.numeric((score > 0) == d$ill)
loss <- function(score) log1p(exp(score)) - d$ill * score
ill <- d$ill == 1
result <- list(
  versions = list(pROC = as.character(packageVersion("pROC")), sandwich = as.character(packageVersion("sandwich"))),
  auroc = lapply(curves, function(curve) as.numeric(ci.auc(curve, method = "delong"))),
  auroc_difference = list(interval = as.numeric(test$conf.int), p = test$p.value),
  accuracy = mean_of(hit(first)),
  loss = mean_of(loss(first)),
  accuracy_difference = mean_of(hit(first) - hit(second)),
  loss_difference = mean_of(loss(first) - loss(second)),
  sensitivity_by_family = sqrt(vcovCL(lm(hit(first)[ill] ~ 1), cluster = d$family[ill])[1])
)
