# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen on the baseline alone, on a fold of the training list of the first split."
optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 0.0005, warmup_steps: 30}
steps: 360
global_batch_size: 16
batch_norm_momentum: 0.1
precise_bn_batches: 20
sampling: {num_frames: 8, spacing: segments, crop: 80, short_side: [80, 100]}
dropout: 0.5
save_every: 60
