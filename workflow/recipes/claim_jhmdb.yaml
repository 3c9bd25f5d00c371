# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen on the baseline alone, on two folds of the training list of the first split."
optimizer: {name: adamw, weight_decay: 0.05}
schedule: {name: cosine, lr: 0.003, warmup_steps: 40}
# The search's 400 steps on two thirds of the list are as many epochs.
steps: 600
global_batch_size: 16
batch_norm_momentum: 0.1
sampling: {num_frames: 8, spacing: segments, crop: 40, resize: [48, 48]}
dropout: 0.0
# For the curve alone: the last weights are kept.
val_every: 100
save_every: 200
