# yaml-language-server: $schema=../schemas/recipe.json
source: "The preset `gpu` of distill_NAME: common settings for fine-tuning, which we have not tuned."
optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0}
schedule: {name: cosine, lr: 2.0e-4, warmup_steps: 100}
epochs: 30
min_steps: 1000
global_batch_size: 16
micro_batch_size: 8      # I3D's clips fit into a GPU of 16 GB
dropout: 0.5
precision: bfloat16
# Pretrained video weights replace the length and the size of these clips by their own.
sampling: {num_frames: 16, interpolate: true, short_side: [256, 320], crop: 224}
