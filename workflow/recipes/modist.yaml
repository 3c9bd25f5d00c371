# yaml-language-server: $schema=../schemas/recipe.json
# MoDist's pretraining for 600 epochs of Kinetics-400, with 240,000 / 1,024 = 234 steps per epoch. Section 4.1 gives the
# memory bank size, momentum, temperature, embedding dimension and augmentation. The learning rate, batch size and
# weight decay come from CVRL, whose networks the paper uses.
source: "MoDist, section 4.1; rate, batch, warm-up and decay of CVRL (Qian et al. 2021)"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-6}
schedule:
  name: cosine
  lr: 0.32        # at a batch of 1,024
  warmup_steps: 1170     # 5 epochs
steps: 140400            # 600 epochs
global_batch_size: 1024       # divides the banks' 65,536 rows
# BatchNorm is computed over the whole batch, so that its statistics cannot leak which key matches a query. Avoiding
# gradient accumulation also saves three collectives per layer and pass. If you have few GPUs, set micro_batch_size.
sync_bn: true
sampling:
  num_frames: 8
  stride: 8
  fps: 30   # TARGET_FPS of the release (amazon-science/self-supervised-maclr, slowfast/config/defaults.py)
  pad_mode: clamp         # PySlowFast, slowfast/datasets/decoder.py, on which the release is built
  crop: 224
  short_side: [256, 256]  # for the center crops of the motion clips
  # The paper says only "random spatial cropping", and the pretraining config is not public. We infer these ranges from
  # both released configs (configs/UCF101) and from CVRL's pretraining (tensorflow/models, video_ssl_input.py).
  area: [0.3, 1.0]
  aspect: [0.5, 2.0]
  color_jitter: {brightness: 0.4, contrast: 0.4, saturation: 0.4, jitter: 0.8, grayscale_prob: 0.2, blur: 0.5}   # MoDist, section 4.1
dropout: 0.0
precision: bfloat16
save_every: 1000
