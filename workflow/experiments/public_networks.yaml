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

# The checkpoints of D3D's and I3D's authors, with their papers' protocol (the table released_k400).
_released: &released
  <<: *public
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  overrides: {sampling: {num_frames: 64, resize: [256, 256], short_side: null, crop: 224}}   # S3D-G, section 3.2
  protocols: [all_frames_250]
_released_i3d: &released_i3d
  <<: *released
  frame_format: short256_25fps
  model: {name: i3d}
  overrides: {sampling: {num_frames: 64, short_side: [256, 256], crop: 224}}   # README.md of google-deepmind/kinetics-i3d
_flow: &flow {stage: train_teacher, modality: flow, motion: tvl1}

released_d3d_k400: {<<: *released, description: "D3D as released", init_from: d3d/d3d_kinetics_400}
released_rgb_k400: {<<: *released, description: "S3D-G's spatial stream as released", init_from: d3d/s3dg_kinetics_400_rgb}
released_flow_k400:
  {<<: [*flow, *released], description: "S3D-G's temporal stream as released", init_from: d3d/s3dg_kinetics_400_flow}
released_i3d_rgb_k400: {<<: *released_i3d, description: "I3D's spatial stream as released", init_from: deepmind/i3d_rgb_imagenet}
released_i3d_flow_k400:
  {<<: [*flow, *released_i3d], description: "I3D's temporal stream as released", init_from: deepmind/i3d_flow_imagenet}

released_two_stream_k400:
  {description: "S3D-G two-stream as released", members: [released_rgb_k400, released_flow_k400], protocols: [all_frames_250]}
released_d3d_s3dg_k400:
  {description: "D3D + S3D-G as released", members: [released_d3d_k400, released_rgb_k400], protocols: [all_frames_250]}
released_i3d_two_stream_k400:
  description: I3D two-stream as released
  members: [released_i3d_rgb_k400, released_i3d_flow_k400]
  average: logits
  protocols: [all_frames_250]
