# yaml-language-server: $schema=../schemas/experiments.json
# D3D's ablations (Table 6) and further variants, on Kinetics-400, Kinetics-600 and Mini-Kinetics-200. The paper reports
# them only on its subset of Kinetics-400. The recipe, model and initial weights match kinetics.yaml. In a YAML merge
# such as [*variant, *data], the first mapping takes precedence.
_k400: &k400
  dataset: kinetics400
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  init_from: imagenet
  recipe: d3d
  protocols: [all_frames_250]
_k600: &k600 {<<: *k400, dataset: kinetics600}
_mini: &mini {<<: *k400, dataset: mini_kinetics200, recipe: mini_kinetics}

_student_k400: &student_k400 {<<: *k400, stage: distill, teacher: teacher_k400}
_student_k600: &student_k600 {<<: *k600, stage: distill, teacher: teacher_k600}
_student_mini: &student_mini {<<: *mini, stage: distill, teacher: teacher_mini}

_conv2c: &conv2c {name: distillation, endpoint: Conv2d_2c_3x3, distill_weight: 1.0}
d3d_conv2c_k400: {<<: *student_k400, description: D3D distilled at layer 2C, objective: *conv2c}
d3d_conv2c_k600: {<<: *student_k600, description: "D3D distilled at layer 2C, on Kinetics-600", objective: *conv2c}
d3d_conv2c_mini: {<<: *student_mini, description: "D3D distilled at layer 2C, on Mini-Kinetics-200", objective: *conv2c}

_mixed4c: &mixed4c {name: distillation, endpoint: Mixed_4c, distill_weight: 1.0}
d3d_mixed4c_k400: {<<: *student_k400, description: D3D distilled at layer 4C, objective: *mixed4c}
d3d_mixed4c_k600: {<<: *student_k600, description: "D3D distilled at layer 4C, on Kinetics-600", objective: *mixed4c}
d3d_mixed4c_mini: {<<: *student_mini, description: "D3D distilled at layer 4C, on Mini-Kinetics-200", objective: *mixed4c}

_mixed4f: &mixed4f {name: distillation, endpoint: Mixed_4f, distill_weight: 100.0}
d3d_mixed4f_k400: {<<: *student_k400, description: "D3D distilled at layer 4F, λ = 100", objective: *mixed4f}
d3d_mixed4f_k600: {<<: *student_k600, description: "D3D distilled at layer 4F, λ = 100, on Kinetics-600", objective: *mixed4f}
d3d_mixed4f_mini:
  {<<: *student_mini, description: "D3D distilled at layer 4F, λ = 100, on Mini-Kinetics-200", objective: *mixed4f}

_without_action: &without_action {name: distillation, ce_weight: 0.0}
d3d_without_action_k400: {<<: *student_k400, description: D3D without action loss, objective: *without_action}
d3d_without_action_k600: {<<: *student_k600, description: "D3D without action loss, on Kinetics-600", objective: *without_action}
d3d_without_action_mini:
  {<<: *student_mini, description: "D3D without action loss, on Mini-Kinetics-200", objective: *without_action}

_literal: &literal {name: distillation, distance: mse_literal}
d3d_literal_k400: {<<: *student_k400, description: D3D with equation 2 read to the letter, objective: *literal}
d3d_literal_k600: {<<: *student_k600, description: "D3D with equation 2 read to the letter, on Kinetics-600", objective: *literal}
d3d_literal_mini:
  {<<: *student_mini, description: "D3D with equation 2 read to the letter, on Mini-Kinetics-200", objective: *literal}

_kl: &kl {name: distillation, distance: kl, temperature: 4.0}
d3d_kl_k400: {<<: *student_k400, description: "Hinton's distillation from the flow teacher, T = 4", objective: *kl}
d3d_kl_k600:
  {<<: *student_k600, description: "Hinton's distillation from the flow teacher, T = 4, on Kinetics-600", objective: *kl}
d3d_kl_mini:
  {<<: *student_mini, description: "Hinton's distillation from the flow teacher, T = 4, on Mini-Kinetics-200", objective: *kl}

_mars: &mars {name: distillation, endpoint: Mixed_5c, pooled: true, distill_weight: 50.0}
mars_k400:
  <<: *student_k400
  description: "MARS: mean squared error of pooled features, weight 50 (Crasto et al. 2019)"
  objective: *mars
mars_k600:
  <<: *student_k600
  description: "MARS: mean squared error of pooled features, weight 50, on Kinetics-600"
  objective: *mars
mars_mini:
  <<: *student_mini
  description: "MARS: mean squared error of pooled features, weight 50, on Mini-Kinetics-200"
  objective: *mars

d3d_from_spatial_k400:
  <<: *student_k400
  description: D3D distilled from a spatial stream
  teacher: baseline_k400
  objective: {name: distillation}
d3d_from_spatial_k600:
  <<: *student_k600
  description: "D3D distilled from a spatial stream, on Kinetics-600"
  teacher: baseline_k600
  objective: {name: distillation}
d3d_from_spatial_mini:
  <<: *student_mini
  description: "D3D distilled from a spatial stream, on Mini-Kinetics-200"
  teacher: baseline_mini
  objective: {name: distillation}

_cosine: &cosine {objective: {name: distillation}, overrides: {schedule: {name: cosine, milestones: []}}}
d3d_cosine_k400: {<<: [*cosine, *student_k400], description: D3D with a cosine schedule}
d3d_cosine_k600: {<<: [*cosine, *student_k600], description: "D3D with a cosine schedule, on Kinetics-600"}
d3d_cosine_mini: {<<: [*cosine, *student_mini], description: "D3D with a cosine schedule, on Mini-Kinetics-200"}

# This variant is not from a paper. It uses AdamW's usual weight decay and betas, a learning rate of 1e-3 at a batch
# size of 384, and warm-up for 2.5% of the steps.
_adamw: &adamw
  optimizer: {name: adamw, weight_decay: 0.05, weight_decay_norm: 0.0, max_grad_norm: 1.0}
  schedule: &warm {name: cosine, lr: 0.001, milestones: [], warmup_steps: 3500}
_adamw_2000: &adamw_2000 {<<: *adamw, schedule: {<<: *warm, warmup_steps: 2000}}

d3d_adamw_k400:
  <<: *student_k400
  description: "D3D with AdamW, a cosine schedule and clipped gradients"
  objective: {name: distillation}
  overrides: *adamw
d3d_adamw_k600:
  <<: *student_k600
  description: "D3D with AdamW, a cosine schedule and clipped gradients, on Kinetics-600"
  objective: {name: distillation}
  overrides: *adamw
d3d_adamw_mini:
  <<: *student_mini
  description: "D3D with AdamW, a cosine schedule and clipped gradients, on Mini-Kinetics-200"
  objective: {name: distillation}
  overrides: *adamw_2000

baseline_adamw_k400:
  <<: *k400
  description: "S3D-G spatial stream with AdamW, a cosine schedule and clipped gradients"
  stage: train_baseline
  overrides: *adamw
baseline_adamw_k600:
  <<: *k600
  description: "S3D-G spatial stream with AdamW, a cosine schedule and clipped gradients, on Kinetics-600"
  stage: train_baseline
  overrides: *adamw
baseline_adamw_mini:
  <<: *mini
  description: "S3D-G spatial stream with AdamW, a cosine schedule and clipped gradients, on Mini-Kinetics-200"
  stage: train_baseline
  overrides: *adamw_2000

_flow_k400: &flow_k400 {<<: *k400, stage: pretrain, motion: tvl1}
_flow_k600: &flow_k600 {<<: *k600, stage: pretrain, motion: tvl1}
_flow_mini: &flow_mini {<<: *mini, stage: pretrain, motion: tvl1}

# The paper gives no weight for the flow loss. At S3D-G's learning rate of 0.1, a weight of 1 diverges within three
# steps. With 0.01, the decoder learns on frozen features, and gradient clipping keeps it stable while the network
# trains.
_finite: &finite {overrides: {optimizer: {max_grad_norm: 5.0}}}
baseline_clipped_k400:
  {<<: [*finite, *k400], stage: train_baseline, description: "S3D-G with clipped gradients, the flow loss's baseline"}
_loss_pwc: &loss_pwc
  <<: *finite
  objective: {name: flow_regression, endpoint: MaxPool_3a_3x3, decoder: pwc, flow_weight: 0.01}
s3dg_flow_loss_k400: {<<: [*loss_pwc, *flow_k400], description: S3D-G with a flow loss at layer 3A (PWC decoder)}
s3dg_flow_loss_k600:
  {<<: [*loss_pwc, *flow_k600], description: "S3D-G with a flow loss at layer 3A (PWC decoder), on Kinetics-600"}
s3dg_flow_loss_mini:
  {<<: [*loss_pwc, *flow_mini], description: "S3D-G with a flow loss at layer 3A (PWC decoder), on Mini-Kinetics-200"}

_loss_simple: &loss_simple
  <<: *finite
  objective: {name: flow_regression, endpoint: MaxPool_3a_3x3, decoder: simple, flow_weight: 0.01}
s3dg_flow_loss_simple_k400: {<<: [*loss_simple, *flow_k400], description: S3D-G with a flow loss at layer 3A (Simple decoder)}
s3dg_flow_loss_simple_k600:
  {<<: [*loss_simple, *flow_k600], description: "S3D-G with a flow loss at layer 3A (Simple decoder), on Kinetics-600"}
s3dg_flow_loss_simple_mini:
  {<<: [*loss_simple, *flow_mini], description: "S3D-G with a flow loss at layer 3A (Simple decoder), on Mini-Kinetics-200"}

# First, the layers up to 3A and a PWC decoder learn to predict TV-L1 flow, using the flow probes' recipe (section 5.2).
# Their output feeds a trained temporal stream (teacher_k400), and both parts are then fine-tuned end to end on the
# labels (sections 4.1 and 5.6). The flow loss uses normalized flow, because it diverges immediately if measured in
# pixels.
_predictor: &predictor
  model: &predicted_flow {name: s3dg_predicted_flow}
  recipe: d3d_flow_probe
  objective: {name: flow_regression, endpoint: predicted_flow, decoder: none, unit: bound, ce_weight: 0.0}

flow_predictor_k400:
  <<: [*predictor, *flow_k400]
  description: "S3D-G with 3D CNN flow, first part: the layers up to 3A learn TV-L1 (PWC decoder)"
  init_from: teacher_k400
flow_predictor_k600:
  <<: [*predictor, *flow_k600]
  description: "S3D-G with 3D CNN flow on Kinetics-600, first part: the layers up to 3A learn TV-L1"
  init_from: teacher_k600
flow_predictor_mini:
  <<: [*predictor, *flow_mini]
  description: "S3D-G with 3D CNN flow on Mini-Kinetics-200, first part: the layers up to 3A learn TV-L1"
  init_from: teacher_mini

# The second part is as long as a training from scratch, so it uses a rule that may have several GPUs.
s3dg_predicted_flow_k400:
  <<: *k400
  description: "S3D-G with 3D CNN flow: flow predictor and temporal stream, trained end to end"
  stage: train_baseline
  model: *predicted_flow
  init_from: flow_predictor_k400
s3dg_predicted_flow_k600:
  <<: *k600
  description: "S3D-G with 3D CNN flow on Kinetics-600: flow predictor and temporal stream, end to end"
  stage: train_baseline
  model: *predicted_flow
  init_from: flow_predictor_k600
s3dg_predicted_flow_mini:
  <<: *mini
  description: "S3D-G with 3D CNN flow on Mini-Kinetics-200: flow predictor and temporal stream, end to end"
  stage: train_baseline
  model: *predicted_flow
  init_from: flow_predictor_mini

# The paper is ambiguous here: section 4.1 names the Simple decoder, but section 5.6 names the PWC decoder.
_simple: &simple {<<: *predictor, model: &simple_flow {name: s3dg_predicted_flow, options: {decoder: simple}}}

flow_predictor_simple_k400:
  <<: [*simple, *flow_k400]
  description: "S3D-G with 3D CNN flow, first part, with the Simple decoder"
  init_from: teacher_k400
flow_predictor_simple_k600:
  <<: [*simple, *flow_k600]
  description: "S3D-G with 3D CNN flow on Kinetics-600, first part, with the Simple decoder"
  init_from: teacher_k600
flow_predictor_simple_mini:
  <<: [*simple, *flow_mini]
  description: "S3D-G with 3D CNN flow on Mini-Kinetics-200, first part, with the Simple decoder"
  init_from: teacher_mini

s3dg_predicted_flow_simple_k400:
  <<: *k400
  description: "S3D-G with 3D CNN flow (Simple decoder): flow predictor and temporal stream, trained end to end"
  stage: train_baseline
  model: *simple_flow
  init_from: flow_predictor_simple_k400
s3dg_predicted_flow_simple_k600:
  <<: *k600
  description: "S3D-G with 3D CNN flow on Kinetics-600 (Simple decoder): predictor and temporal stream, end to end"
  stage: train_baseline
  model: *simple_flow
  init_from: flow_predictor_simple_k600
s3dg_predicted_flow_simple_mini:
  <<: *mini
  description: "S3D-G with 3D CNN flow on Mini-Kinetics-200 (Simple decoder): predictor and temporal stream, end to end"
  stage: train_baseline
  model: *simple_flow
  init_from: flow_predictor_simple_mini

_non_local: &non_local {stage: train_baseline, model: {name: nl_s3dg}}
nl_s3dg_k400: {<<: [*non_local, *k400], description: "S3D-G with two non-local blocks, spatial stream"}
nl_s3dg_k600: {<<: [*non_local, *k600], description: "S3D-G with two non-local blocks, spatial stream, on Kinetics-600"}
nl_s3dg_mini: {<<: [*non_local, *mini], description: "S3D-G with two non-local blocks, spatial stream, on Mini-Kinetics-200"}

# I3D on Kinetics-400 is defined in s3dg.yaml, and its RGB stream on Mini-Kinetics-200 in s3dg_figure4.yaml.
_i3d_flow: &i3d_flow {stage: train_teacher, modality: flow, motion: tvl1, model: &i3d {name: i3d}}
i3d_rgb_k600: {<<: *k600, description: "I3D, spatial stream, on Kinetics-600", stage: train_baseline, model: *i3d, recipe: s3dg}
i3d_flow_k600: {<<: [*i3d_flow, *k600], description: "I3D, temporal stream, on Kinetics-600", recipe: s3dg}
i3d_two_stream_k600:
  {description: "I3D, two-stream, on Kinetics-600", members: [i3d_rgb_k600, i3d_flow_k600], average: logits, protocols: [all_frames_250]}
i3d_flow_mini: {<<: [*i3d_flow, *mini], description: "I3D, temporal stream, on Mini-Kinetics-200"}
i3d_two_stream_mini:
  {description: "I3D, two-stream, on Mini-Kinetics-200", members: [i3d_mini, i3d_flow_mini], average: logits, protocols: [all_frames_250]}

# Flow probes at layer 3A. For Kinetics-400, flow_probes.yaml has probes at every layer.
_probe_k600: &probe_k600 {<<: *flow_k600, recipe: d3d_flow_probe, protocols: [one_clip]}
_probe_mini: &probe_mini {<<: *flow_mini, recipe: d3d_flow_probe, protocols: [one_clip]}
_read_simple: &read_simple {name: flow_regression, endpoint: MaxPool_3a_3x3, decoder: simple, ce_weight: 0.0, freeze_backbone: true}
_read_pwc: &read_pwc {name: flow_regression, endpoint: MaxPool_3a_3x3, decoder: pwc, ce_weight: 0.0, freeze_backbone: true}

baseline_flow_probe_simple_k600:
  <<: *probe_k600
  description: "How much motion the features of baseline_k600 hold: a simple decoder at 3A, network frozen"
  init_from: baseline_k600
  objective: *read_simple
baseline_flow_probe_pwc_k600:
  <<: *probe_k600
  description: "How much motion the features of baseline_k600 hold: a pwc decoder at 3A, network frozen"
  init_from: baseline_k600
  objective: *read_pwc
d3d_flow_probe_simple_k600:
  <<: *probe_k600
  description: "How much motion the features of d3d_k600 hold: a simple decoder at 3A, network frozen"
  init_from: d3d_k600
  objective: *read_simple
d3d_flow_probe_pwc_k600:
  <<: *probe_k600
  description: "How much motion the features of d3d_k600 hold: a pwc decoder at 3A, network frozen"
  init_from: d3d_k600
  objective: *read_pwc
baseline_flow_probe_simple_mini:
  <<: *probe_mini
  description: "How much motion the features of baseline_mini hold: a simple decoder at 3A, network frozen"
  init_from: baseline_mini
  objective: *read_simple
baseline_flow_probe_pwc_mini:
  <<: *probe_mini
  description: "How much motion the features of baseline_mini hold: a pwc decoder at 3A, network frozen"
  init_from: baseline_mini
  objective: *read_pwc
d3d_flow_probe_simple_mini:
  <<: *probe_mini
  description: "How much motion the features of d3d_mini hold: a simple decoder at 3A, network frozen"
  init_from: d3d_mini
  objective: *read_simple
d3d_flow_probe_pwc_mini:
  <<: *probe_mini
  description: "How much motion the features of d3d_mini hold: a pwc decoder at 3A, network frozen"
  init_from: d3d_mini
  objective: *read_pwc
