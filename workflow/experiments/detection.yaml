# yaml-language-server: $schema=../schemas/experiments.json
# Spatiotemporal action detection (docs/detection.md).

# The demo classifies the annotated boxes in synthetic videos with several objects. The objects have the same size as in
# demo_d3d, so that the pretrained features transfer.
_demo: &demo
  stage: finetune
  dataset: synthetic_boxes
  frame_format: short96_native
  model: {name: s3dg_slim, options: {depth_multiplier: 0.25, temporal_init: random, stem_init: differences}}
  recipe: demo_boxes
  objective: {name: detection, endpoint: Mixed_4f}
  protocols: [keyframes]

d3d_demo_boxes:
  <<: *demo
  description: Detector on the distilled network
  init_from: d3d_demo

baseline_demo_boxes:
  <<: *demo
  description: Detector on the network without distillation
  init_from: baseline_demo

random_demo_boxes:
  <<: *demo
  description: Detector from random weights

# MoDist, section 4.4: SlowFast's detector, on AVA.
_ava: &ava
  stage: finetune
  dataset: ava
  frame_format: short320_30fps
  model: {name: modist_r50, options: {dilated_res5: true}}
  recipe: ava
  # These box settings come from the same PySlowFast config as the schedule.
  objective: {name: detection, endpoint: res5, training_boxes: {proposals: ava_train, min_score: 0.9}}
  protocols: [ava_boxes_slowfast]

modist_ava:
  <<: *ava
  description: Detector on MoDist's features, AVA
  init_from: modist_k400

rgb_only_ava:
  <<: *ava
  description: Detector on RGB-only features, AVA
  init_from: rgb_only_k400

supervised_ava:
  <<: *ava
  description: Detector on supervised features (Kinetics-400), AVA
  init_from: supervised_k400

imagenet_ava:
  <<: *ava
  description: Detector on ImageNet's features, AVA
  init_from: imagenet

scratch_ava:
  <<: *ava
  description: Detector from random weights, AVA

# D3D, section 5.5: the network finds its own boxes.
_s3dg_ava: &s3dg_ava
  <<: *ava
  model: {name: s3dg_slim}
  recipe: joint_ava
  objective: {name: joint_detection}
  protocols: [ava_own_boxes]

s3dg_ava:
  <<: *s3dg_ava
  description: Detector on S3D-G, AVA
  init_from: baseline_k400

d3d_ava:
  <<: *s3dg_ava
  description: Detector on D3D, AVA
  init_from: d3d_k400

# S3D-G, section 5.3: three splits of JHMDB, the first of UCF101-24. The network finds its own boxes, and sees RGB and flow.
_own_boxes: &own_boxes
  stage: finetune
  frame_format: short256_native
  recipe: joint_jhmdb
  modality: rgb+flow
  motion: tvl1
  objective: {name: joint_detection, activation: softmax, class_agnostic_boxes: false, whole_frames: true}
  protocols: [keyframes]

s3dg_own_boxes_jhmdb:
  <<: *own_boxes
  description: S3D-G's detector, JHMDB, RGB and flow
  dataset: jhmdb
  splits: [1, 2, 3]
  model: &s3dg_paper {name: s3dg_paper}
  init_from: s3dg_k400
  flow_init_from: s3dg_flow_k400

i3d_own_boxes_jhmdb:
  <<: *own_boxes
  description: The same detector on I3D, JHMDB, RGB and flow
  dataset: jhmdb
  splits: [1, 2, 3]
  model: &i3d {name: i3d}
  init_from: i3d_rgb_k400
  flow_init_from: i3d_flow_k400

s3dg_own_boxes_ucf101_24:
  <<: *own_boxes
  description: S3D-G's detector, UCF101-24, RGB and flow
  dataset: ucf101_24
  model: *s3dg_paper
  init_from: s3dg_k400
  flow_init_from: s3dg_flow_k400

i3d_own_boxes_ucf101_24:
  <<: *own_boxes
  description: The same detector on I3D, UCF101-24, RGB and flow
  dataset: ucf101_24
  model: *i3d
  init_from: i3d_rgb_k400
  flow_init_from: i3d_flow_k400

# These variants train each stream separately on the boxes of a person detector, and then average the scores.
_jhmdb: &jhmdb
  stage: finetune
  dataset: jhmdb
  splits: [1, 2, 3]
  frame_format: short256_native
  model: *s3dg_paper
  recipe: jhmdb
  objective: {name: detection, endpoint: Mixed_4f, activation: softmax}
  protocols: [person_boxes]

s3dg_jhmdb:
  <<: *jhmdb
  description: Detector on S3D-G, JHMDB, RGB
  init_from: s3dg_k400

s3dg_flow_jhmdb:
  <<: *jhmdb
  description: Detector on S3D-G, JHMDB, flow
  modality: flow
  motion: tvl1
  init_from: s3dg_flow_k400

s3dg_two_stream_jhmdb:
  description: Detector on S3D-G, JHMDB, RGB and flow, scores averaged
  members: [s3dg_jhmdb, s3dg_flow_jhmdb]
  protocols: [person_boxes]
