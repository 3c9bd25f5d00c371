# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen on the baseline alone, on two folds of the training list of the first split."
optimizer: {name: adamw, weight_decay: 1.0e-7}
schedule: {name: cosine, lr: 0.001, warmup_steps: 40}
steps: 400
global_batch_size: 16
batch_norm_momentum: 0.1
# The whole frame is squeezed into the square, because a hand that a crop cuts off draws no gesture.
sampling: {num_frames: 16, spacing: segments, crop: 32, resize: [36, 36]}
dropout: 0.0
# For the curve alone: the last weights are kept.
val_every: 50
save_every: 100
