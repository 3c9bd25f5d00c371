# yaml-language-server: $schema=../schemas/experiments.json
# torchvision's pretrained video models, evaluated as its documentation describes. The descriptions quote the accuracies
# from the weights' `meta`, so you can check your frames and annotations by reproducing them. These models can also be
# teachers.
_public: &public
  stage: train_baseline
  dataset: kinetics400_validation
  frame_format: short256_native
  recipe: public
  protocols: [five_clips]

public_r3d_18:
  <<: *public
  description: torchvision's R3D-18, published with 63.2 %
  model: {name: torchvision/r3d_18}
  init_from: torchvision/r3d_18
  overrides: &resnet {sampling: {num_frames: 16, fps: 15.0, resize: [128, 171], short_side: null, crop: 112}}

public_mc3_18:
  <<: *public
  description: torchvision's MC3-18, published with 64.0 %
  model: {name: torchvision/mc3_18}
  init_from: torchvision/mc3_18
  overrides: *resnet

public_r2plus1d_18:
  <<: *public
  description: torchvision's R(2+1)D-18, published with 67.5 %
  model: {name: torchvision/r2plus1d_18}
  init_from: torchvision/r2plus1d_18
  overrides: *resnet

public_s3d:
  <<: *public
  description: torchvision's S3D, published with 68.4 %
  model: {name: torchvision/s3d}
  init_from: torchvision/s3d
  overrides: {sampling: {num_frames: 128, fps: 15.0, resize: [256, 256], short_side: null, crop: 224}}
  protocols: [one_clip]

public_mvit_v2_s:
  <<: *public
  description: torchvision's MViTv2-S, published with 80.8 %
  model: {name: torchvision/mvit_v2_s}
  init_from: torchvision/mvit_v2_s
  overrides: {sampling: {num_frames: 16, fps: 7.5, short_side: [256, 256], crop: 224}}

public_swin3d_t:
  <<: *public
  description: torchvision's Video Swin-T, published with 77.7 %
  model: {name: torchvision/swin3d_t}
  init_from: torchvision/swin3d_t
  overrides: {sampling: {num_frames: 32, fps: 15.0, short_side: [256, 256], crop: 224}}
  protocols: [twelve_clips]
