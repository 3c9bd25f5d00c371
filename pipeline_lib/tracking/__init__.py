"""Log hyperparameters and metrics to TensorBoard, Weights & Biases and MLflow. Start with ``runs``."""

EXCLUDE_FROM_FINGERPRINT = True
