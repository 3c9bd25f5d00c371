# yaml-language-server: $schema=../schemas/recipe.json
# MoDist's pre-training for 600 epochs of Kinetics-400: 240,000 / 1,024 = 234 steps an epoch. The paper (section 4.1) prints
# pool, momentum, τ, dimension and augmentation, but no rate, batch or decay; those are CVRL's, whose networks the paper uses.
source: "MoDist, section 4.1; rate, batch, warm-up and decay of CVRL (Qian et al. 2021)"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-6}
schedule:
  name: cosine
  lr: 0.32        # at a batch of 1,024
  warmup_steps: 1170     # 5 epochs
steps: 140400            # 600 epochs
global_batch_size: 1024       # divides the banks' 65,536 rows
# BatchNorm sees the whole batch, so that its statistics do not tell a query its key. One pass per step also keeps the collectives
# few: each accumulated pass would repeat three per layer. On few GPUs, set a micro_batch_size.
sync_bn: true
sampling:
  num_frames: 8
  stride: 8
  fps: 30   # TARGET_FPS of the release (amazon-science/self-supervised-maclr, slowfast/config/defaults.py)
  pad_mode: clamp         # PySlowFast, slowfast/datasets/decoder.py, on which the release is built
  crop: 224
  # The release's default (TRAIN_AUGMENTATION_STYLE: ResizeCrop). Open: its fine-tuning configs crop by area and aspect
  # instead, the pre-training config is not public, and the paper says only "random spatial cropping".
  short_side: [256, 320]
  color_jitter: {brightness: 0.4, contrast: 0.4, saturation: 0.4, jitter: 0.8, grayscale_prob: 0.2, blur: 0.5}   # MoDist, section 4.1
dropout: 0.0
precision: bfloat16
save_every: 1000
