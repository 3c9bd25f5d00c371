# yaml-language-server: $schema=../schemas/recipe.json
source: "The preset `gpu` of distill_NAME. benchmarks/preset.py chose the frozen layers and the learning rates on training clips."
optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0, head_lr_scale: 10.0}
schedule: {name: cosine, lr: 3.0e-4, warmup_steps: 20}
epochs: 10
min_steps: 150
global_batch_size: 16
dropout: 0.5
freeze_until: stage4     # Only X-CLIP's temporal transformer and the classifier are trained.
precision: bfloat16
sampling: {spacing: segments, num_frames: 8, short_side: [224, 256], crop: 224}
