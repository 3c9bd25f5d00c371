# yaml-language-server: $schema=../schemas/recipe.json
# D3D's detector on AVA, which proposes its own boxes. The paper gives the number of steps, GPUs and frames, and
# mentions "a higher learning rate". It does not specify that rate, the batch size, the schedule or the frame size.
source: >-
  D3D (Stroud et al. 2020), section 5.5: 500k synchronous steps on 11 GPUs, 50 frames, crops and flips. Size of the frames: S3D-G (Xie et
  al. 2018), section 5.3. Chosen here: 3 clips a GPU; the rate of TensorFlow's Object Detection API for one clip (0.0003) times 33; cosine
optimizer: {name: sgd, momentum: 0.9, weight_decay: 0.0, max_grad_norm: 10.0}
schedule: {name: cosine, lr: 0.01, warmup_steps: 1000, warmup_start_lr: 0.0003}
steps: 500000
global_batch_size: 33
micro_batch_size: 3
sampling: {num_frames: 50, stride: 1, fps: 30, pad_mode: clamp, resize: [320, 400], crop: 320}
dropout: 0.0
frozen_batch_norm: true
precision: bfloat16
save_every: 2000
log_every: 100
