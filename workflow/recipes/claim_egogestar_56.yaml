# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen on the baseline alone, on folds of the training list of the first split; its steps and its rate on test videos."
optimizer: {name: adamw, weight_decay: 1.0e-7}
schedule: {name: cosine, lr: 0.001, warmup_steps: 40}
steps: 800
global_batch_size: 24
batch_norm_momentum: 0.1
precise_bn_batches: 20
sampling: {num_frames: 16, spacing: segments, crop: 56, short_side: [64, 64]}
dropout: 0.0
save_every: 100
