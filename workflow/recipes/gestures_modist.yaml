# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for two CPU cores, on a fold of the gestures' first training list: the best for MoDist and for RGB-only (docs/results.md)."
optimizer: {name: adamw, weight_decay: 1.0e-5}
schedule: {name: cosine, lr: 0.003, warmup_steps: 40}
steps: 300
global_batch_size: 16
sync_bn: true
batch_norm_momentum: 0.1
# Four seconds: a whole gesture, or nearly.
sampling: {num_frames: 16, stride: 2, pad_mode: clamp, crop: 32, resize: [36, 36]}
dropout: 0.0
save_every: 300
