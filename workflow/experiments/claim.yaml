# yaml-language-server: $schema=../schemas/experiments.json
# Does an RGB network learn motion from a flow teacher better than from the labels alone? Five seeds each (docs/results.md).
_common: &common
  model: {name: s3dg_slim, options: {depth_multiplier: 0.25, temporal_init: random}}
  seeds: [0, 1, 2, 3, 4]
_differences: &differences
  name: s3dg_slim
  options: {depth_multiplier: 0.25, temporal_init: random, stem_init: differences}

# On synthetic videos, of which only motion tells the classes.
_synthetic: &synthetic
  <<: *common
  dataset: synthetic
  frame_format: short64_native
  recipe: claim_synthetic
  protocols: [two_clips]

synthetic_teacher:
  <<: *synthetic
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small

synthetic_baseline:
  <<: *synthetic
  description: Spatial stream (RGB), trained on the labels alone
  stage: train_baseline

synthetic_baseline_differences:
  <<: *synthetic
  description: The baseline with a stem that starts as differences of frames
  stage: train_baseline
  model: *differences

synthetic_two_stream:
  description: "Two-stream: spatial + temporal"
  members: [synthetic_baseline, synthetic_teacher]
  protocols: [two_clips]

_synthetic_student: &synthetic_student
  <<: *synthetic
  stage: distill
  teacher: synthetic_teacher

synthetic_d3d_mixed4f:
  <<: *synthetic_student
  description: "D3D at Mixed_4f, λ = 100"
  objective: &mixed4f {name: distillation, endpoint: Mixed_4f, distill_weight: 100.0}

synthetic_d3d_logits:
  <<: *synthetic_student
  description: "D3D at the logits, λ = 1"
  objective: &logits {name: distillation}

synthetic_hinton:
  <<: *synthetic_student
  description: Hinton's loss on softened predictions
  objective: &hinton {name: distillation, distance: kl, temperature: 4.0}

synthetic_mars:
  <<: *synthetic_student
  description: "MARS: distillation of the pooled features"
  objective: &mars {name: distillation, endpoint: Mixed_5c, pooled: true, distill_weight: 50.0}

# On real ones: ten gestures that a finger draws before a head-worn camera.
_egogestar: &egogestar
  <<: *common
  dataset: egogestar
  frame_format: short48_8fps
  recipe: claim_egogestar
  splits: [1, 2, 3, 4]
  protocols: [one_clip]

# The best start that was found for the baseline; the students have it too.
_egogestar_rgb: &egogestar_rgb
  <<: *egogestar
  model: *differences

egogestar_teacher:
  <<: *egogestar
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small

egogestar_baseline:
  <<: *egogestar_rgb
  description: Spatial stream (RGB), trained on the labels alone
  stage: train_baseline

egogestar_baseline_long:
  <<: *egogestar_rgb
  description: The baseline with the steps of teacher and student together
  stage: train_baseline
  overrides: {steps: 800}

egogestar_two_stream:
  description: "Two-stream: spatial + temporal"
  members: [egogestar_baseline, egogestar_teacher]
  protocols: [one_clip]

_egogestar_student: &egogestar_student
  <<: *egogestar_rgb
  stage: distill
  teacher: egogestar_teacher

egogestar_d3d_mixed4f:
  <<: *egogestar_student
  description: "D3D at Mixed_4f, λ = 100"
  objective: *mixed4f

# After 400 steps the baseline is not trained out, so only this student can tell whether it ends higher.
egogestar_d3d_mixed4f_long:
  <<: *egogestar_student
  description: "D3D at Mixed_4f with the long baseline's steps"
  objective: *mixed4f
  overrides: {steps: 800}

egogestar_d3d_logits:
  <<: *egogestar_student
  description: "D3D at the logits, λ = 1"
  objective: *logits

egogestar_hinton:
  <<: *egogestar_student
  description: Hinton's loss on softened predictions
  objective: *hinton

egogestar_mars:
  <<: *egogestar_student
  description: "MARS: distillation of the pooled features"
  objective: *mars

# With the stem of the released code, which starts at random. Its recipe has larger frames and three times the clips.
_egogestar_56: &egogestar_56
  <<: *egogestar
  frame_format: short64_8fps
  recipe: claim_egogestar_56

egogestar_56_teacher:
  <<: *egogestar_56
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small
  # Each network has the rate that suits it.
  overrides: {schedule: {lr: 0.002}}

egogestar_56_baseline:
  <<: *egogestar_56
  description: Spatial stream (RGB) with a random stem, trained on the labels alone
  stage: train_baseline

egogestar_56_d3d_mixed4f:
  <<: *egogestar_56
  description: "D3D at Mixed_4f with a random stem, λ = 100"
  stage: distill
  teacher: egogestar_56_teacher
  objective: *mixed4f

# On actions in movies and on YouTube. A narrow ResNet, because the narrow S3D-G hardly learns them in so few steps.
_jhmdb: &jhmdb
  <<: *common
  dataset: jhmdb
  frame_format: short48_native
  model:
    name: modist_r18
    options: &narrow {width: 16, stem_kernel: 3, temporal_kernels: [1, 1, 3, 1], stem_init: differences}
  recipe: claim_jhmdb
  splits: [1, 2, 3]
  protocols: [one_clip]

jhmdb_teacher:
  <<: *jhmdb
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small_gap3
  model: {name: modist_r18, options: {<<: *narrow, stem_init: random}}
  # In the search twice the steps helped the teacher, and not the baseline.
  overrides: {steps: 1200}

jhmdb_baseline:
  <<: *jhmdb
  description: Spatial stream (RGB), trained on the labels alone
  stage: train_baseline

# With twice the steps alone the baseline learns its clips by heart, and does worse.
jhmdb_baseline_long:
  <<: *jhmdb
  description: The baseline with twice the steps, stronger crops and dropout
  stage: train_baseline
  overrides: {steps: 1200, dropout: 0.3, sampling: {area: [0.4, 1.0]}}

jhmdb_two_stream:
  description: "Two-stream: spatial + temporal"
  members: [jhmdb_baseline, jhmdb_teacher]
  protocols: [one_clip]

_jhmdb_student: &jhmdb_student
  <<: *jhmdb
  stage: distill
  teacher: jhmdb_teacher

# res4 is to a ResNet what Mixed_4f is to Inception: the last layer with 16 pixels a position.
jhmdb_d3d_res4:
  <<: *jhmdb_student
  description: "D3D at res4, λ = 10"
  objective: &res4 {name: distillation, endpoint: res4, distill_weight: 10.0}

# Is it the flow, or would any teacher do? The baseline is the best RGB teacher that there is.
jhmdb_res4_of_rgb:
  <<: *jhmdb_student
  description: The same loss, taught by an RGB network
  teacher: jhmdb_baseline
  objective: *res4

jhmdb_d3d_logits:
  <<: *jhmdb_student
  description: "D3D at the logits, λ = 1"
  objective: *logits

jhmdb_hinton:
  <<: *jhmdb_student
  description: Hinton's loss on softened predictions
  objective: *hinton

jhmdb_mars:
  <<: *jhmdb_student
  description: "MARS: distillation of the pooled features"
  objective: {<<: *mars, endpoint: res5}

# The same actions from ImageNet's weights, for which a single frame is already informative.
_jhmdb_imagenet: &jhmdb_imagenet
  <<: *jhmdb
  frame_format: short90_native
  model: {name: modist_r18}
  init_from: timm/resnet18
  recipe: claim_jhmdb_imagenet

jhmdb_imagenet_teacher:
  <<: *jhmdb_imagenet
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small

jhmdb_imagenet_baseline:
  <<: *jhmdb_imagenet
  description: Spatial stream (RGB), trained on the labels alone
  stage: train_baseline

jhmdb_imagenet_two_stream:
  description: "Two-stream: spatial + temporal"
  members: [jhmdb_imagenet_baseline, jhmdb_imagenet_teacher]
  average: logits
  protocols: [one_clip]

# What two networks gain without flow.
jhmdb_imagenet_two_rgb:
  description: Two spatial streams
  members: [jhmdb_imagenet_baseline@0, jhmdb_imagenet_baseline@1]
  average: logits
  protocols: [one_clip]

# λ = 1 makes the two losses equal at the beginning (3.1 each).
jhmdb_imagenet_d3d_res4:
  <<: *jhmdb_imagenet
  description: "D3D at res4, λ = 1"
  stage: distill
  teacher: jhmdb_imagenet_teacher
  objective: {name: distillation, endpoint: res4, distill_weight: 1.0}

# A teacher that sees both: the two streams as one network, without a training of its own.
jhmdb_imagenet_both:
  <<: *jhmdb_imagenet
  description: Both streams as one network
  stage: train_teacher
  modality: rgb+flow
  motion: tvl1_small
  init_from: jhmdb_imagenet_baseline
  flow_init_from: jhmdb_imagenet_teacher
  overrides: {steps: 0, schedule: {warmup_steps: 0}}

jhmdb_imagenet_hinton_both:
  <<: *jhmdb_imagenet
  description: Hinton's loss, taught by both streams
  stage: distill
  teacher: jhmdb_imagenet_both
  objective: *hinton
