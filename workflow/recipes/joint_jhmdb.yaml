# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G's detector on JHMDB and UCF101-24, which proposes its own boxes. Its steps are asynchronous: each is the batch of one GPU. Their size,
# like all that the paper does not print, is "the recommended" one of TensorFlow's Object Detection API.
source: >-
  S3D-G (Xie et al. 2018), section 5.3: 600k steps, 20 frames of 320 × 400 pixels. The rest is that of tensorflow/models,
  research/object_detection/samples/configs/faster_rcnn_resnet101_ava_v2.1.config
optimizer: {name: sgd, momentum: 0.9, weight_decay: 0.0, max_grad_norm: 10.0}
schedule: {name: step, lr: 0.0003, milestones: [480000], gamma: 0.1}   # there after 1.2 of 1.5 million steps
steps: 600000
global_batch_size: 1
# No augmentation: D3D (section 5.5) names cropping and flipping as its own addition.
sampling: {num_frames: 20, stride: 1, pad_mode: clamp, resize: [320, 400], crop: 320, augmentation: none}
dropout: 0.0
frozen_batch_norm: true
precision: bfloat16
save_every: 5000
log_every: 100
