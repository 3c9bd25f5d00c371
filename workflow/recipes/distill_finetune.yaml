# yaml-language-server: $schema=../schemas/recipe.json
source: "The preset `finetune` of distill_NAME: common settings for fine-tuning, not tuned, on clips of the size of torchvision's weights."
optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 2.0e-4, warmup_steps: 100}
epochs: 30
min_steps: 1000
global_batch_size: 32
micro_batch_size: 16
dropout: 0.5
precision: bfloat16
sampling: {num_frames: 16, interpolate: true, short_side: [128, 160], crop: 112}
