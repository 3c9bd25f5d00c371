"""Export and ensemble the score files of multi-label models, with a sigmoid in place of the softmax."""

from functools import partial

from scipy.special import expit

from pipeline_lib.tasks.classification import predictions
from pipeline_lib.tasks.multi_label.metrics import mean_logits

SIGMOID = predictions.Activation(probabilities=expit, normalize=lambda logits: logits, mean=mean_logits)

combine = partial(predictions.combine, activation=SIGMOID)
fit_weights = partial(predictions.fit_weights, activation=SIGMOID)
EXPORT_FORMATS = {"csv": partial(predictions.write_csv, activation=SIGMOID)}
