# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G's detector on JHMDB and UCF101-24, which proposes its own boxes. The paper trains asynchronously, so each step
# uses the batch of one GPU. The batch size and all other unspecified settings are "the recommended" ones of
# TensorFlow's Object Detection API.
source: >-
  S3D-G (Xie et al. 2018), section 5.3: 600k steps, 20 frames of 320 × 400 pixels. The rest is that of tensorflow/models,
  research/object_detection/samples/configs/faster_rcnn_resnet101_ava_v2.1.config
optimizer: {name: sgd, momentum: 0.9, weight_decay: 0.0, max_grad_norm: 10.0}
schedule: {name: step, lr: 0.0003, milestones: [480000], gamma: 0.1}   # the API decays after 1.2M of 1.5M steps
steps: 600000
global_batch_size: 1
# There is no augmentation, because D3D (section 5.5) describes cropping and flipping as its own addition.
sampling: {num_frames: 20, stride: 1, pad_mode: clamp, resize: [320, 400], crop: 320, augmentation: none}
dropout: 0.0
frozen_batch_norm: true
precision: bfloat16
save_every: 5000
log_every: 100
