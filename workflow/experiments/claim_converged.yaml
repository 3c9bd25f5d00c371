# yaml-language-server: $schema=../schemas/experiments.json
# The target `claim_jhmdb_converged` compares D3D with a baseline of equal steps after long training, as the paper does.
# docs/earlier-experiments.md states the protocol. `python benchmarks/distillation.py run-converged` runs it, and replaces the learning
# rates of the first four experiments with the winners of the trials below.
_common: &common
  dataset: jhmdb
  frame_format: short64_native
  model: {name: motion_net_small}
  recipe: claim_jhmdb
  objective: {name: classification, label_smoothing: 0.1}
  splits: [1, 2, 3]
  seeds: [0, 1, 2]
  protocols: [two_clips]

jhmdb_converged_teacher:
  <<: *common
  description: Flow teacher
  stage: train_teacher
  modality: flow
  motion: dis_pairs
  overrides: {steps: 3000, val_every: 500}

jhmdb_converged_baseline:
  <<: *common
  description: Baseline
  stage: train_baseline
  overrides: {steps: 7000, val_every: 1000, sampling: {color_mixing: true}}

jhmdb_converged_d3d:
  extends: jhmdb_converged_baseline
  description: D3D on logits
  stage: distill
  teacher: jhmdb_converged_teacher
  objective: {name: distillation, label_smoothing: 0.1}

jhmdb_converged_control:
  extends: jhmdb_converged_d3d
  description: "Control: D3D, RGB teacher"
  teacher: jhmdb_converged_baseline

jhmdb_converged_two_stream:
  description: Two-stream ensemble
  members: [jhmdb_converged_baseline, jhmdb_converged_teacher]
  protocols: [two_clips]

# Each model tries the same two learning rates on the first fold of `jhmdb_tuning`, which has no test clip of any split.
# The script replaces the students' teachers with the winners of the teachers' trials.
_low: &low {dataset: jhmdb_tuning, splits: [1], seeds: [0], overrides: {val_every: 0, schedule: {lr: 0.003}}}
_high: &high {dataset: jhmdb_tuning, splits: [1], seeds: [0], overrides: {val_every: 0, schedule: {lr: 0.006}}}

jhmdb_tuning_teacher_low: {<<: *low, extends: jhmdb_converged_teacher}
jhmdb_tuning_teacher_high: {<<: *high, extends: jhmdb_converged_teacher}
jhmdb_tuning_baseline_low: {<<: *low, extends: jhmdb_converged_baseline}
jhmdb_tuning_baseline_high: {<<: *high, extends: jhmdb_converged_baseline}
jhmdb_tuning_d3d_low: {<<: *low, extends: jhmdb_converged_d3d, teacher: jhmdb_tuning_teacher_low}
jhmdb_tuning_d3d_high: {<<: *high, extends: jhmdb_converged_d3d, teacher: jhmdb_tuning_teacher_low}
jhmdb_tuning_control_low: {<<: *low, extends: jhmdb_converged_control, teacher: jhmdb_tuning_baseline_low}
jhmdb_tuning_control_high: {<<: *high, extends: jhmdb_converged_control, teacher: jhmdb_tuning_baseline_low}
