# yaml-language-server: $schema=../schemas/recipe.json
# torchvision's video transformers on Kinetics, from their pretrained weights, with and without a teacher.
source: "Chosen here: no paper distils flow into these networks. AdamW, cosine and warm-up as in Video Swin (Liu et al. 2022), section 4.1"
optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0, max_grad_norm: 1.0}
schedule: {name: cosine, lr: 0.0001, warmup_steps: 1000}
steps: 37500             # only 10 epochs, because the initial weights were trained on Kinetics-400
global_batch_size: 64
micro_batch_size: 8      # clips per device and pass; these networks have no BatchNorm
sampling: {num_frames: 16, stride: 4, crop: 224, short_side: [256, 320]}
dropout: 0.0
precision: bfloat16
