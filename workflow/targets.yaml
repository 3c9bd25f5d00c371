# yaml-language-server: $schema=schemas/targets.json
# A target is a set of experiments that are trained, evaluated and reported together. The Snakefile defines a rule for
# each target. The papers' tables in workflow/tables are targets too.
demo:
  description: A demo on synthetic videos, which is designed to favor distillation
  distillation: shapes    # Its settings are in presets/distillations.yaml.
  notes:
    - The videos are synthetic and show 8 motions. The background color gives away the class in training, but not in validation.
    - This task is an illustration. It is designed to favor the students, which also see five times as many videos as the baseline.
    - See docs/results.md for experiments on real video.
demo_d3d:
  description: D3D's own recipe with a small S3D-G on synthetic videos
  experiments: [teacher_demo, baseline_demo, d3d_demo, d3d_demo_transfer, rgb_flow_demo, rgb_rgb_demo]
  compare: [[d3d_demo, baseline_demo]]
  notes:
    - These quarter-width networks train for minutes on synthetic videos, so the results are not comparable with the papers.
motion_encoder:
  description: The frozen motion encoder of `flowdistill fit`, from synthetic videos without labels
  experiments: [motion_encoder_dead_leaves]
distill_k400:
  description: D3D on Kinetics-400
  experiments: [d3d_k400, baseline_k400]
  evaluate_teachers: true
distill_k600:
  description: D3D on Kinetics-600
  experiments: [d3d_k600, baseline_k600]
  evaluate_teachers: true
d3d_october2018:
  description: D3D's Table 2 on the videos of October 2018
  experiments: [
    baseline_october2018, teacher_october2018, two_stream_october2018, d3d_october2018_rgb, d3d_s3dg_october2018
  ]
  compare: [[d3d_october2018_rgb, baseline_october2018]]
  notes:
    - The published results in D3D's Table 2 were measured on these videos.
public_k400:
  description: Pretrained models on Kinetics-400's validation subset
  experiments: [public_r3d_18, public_mc3_18, public_r2plus1d_18, public_s3d, public_mvit_v2_s, public_swin3d_t]
  notes:
    - Nothing is trained. The published results were measured on more videos than are still available today.
finetune_ucf101:
  description: D3D, distilled on Kinetics-400, fine-tuned on UCF101
  experiments: [d3d_ucf101]
finetune_hmdb51:
  description: D3D, distilled on Kinetics-400, fine-tuned on HMDB51
  experiments: [d3d_hmdb51]
demo_modist:
  description: MoDist on synthetic videos
  experiments: [modist_demo_linear, rgb_only_demo_linear, random_demo_linear, modist_demo, rgb_only_demo]
  compare: [[modist_demo_linear, rgb_only_demo_linear], [modist_demo_linear, random_demo_linear]]
  notes:
    - These quarter-width networks train for minutes on synthetic videos, so the results are not comparable with the papers.
demo_detection:
  description: Action detection on synthetic videos
  experiments: [d3d_demo_boxes, baseline_demo_boxes, random_demo_boxes]
  compare: [[d3d_demo_boxes, baseline_demo_boxes], [baseline_demo_boxes, random_demo_boxes]]
  notes:
    - These quarter-width networks train for minutes on synthetic videos, so the results are not comparable with the papers.
    - The networks classify the action in each annotated box.
demo_probe:
  description: Does distillation leave motion in the features? Flow probes of the demo's networks
  experiments:
    - d3d_flow_probe_3a_demo
    - d3d_flow_probe_3c_demo
    - d3d_flow_probe_4c_demo
    - d3d_flow_probe_4f_demo
    - baseline_flow_probe_3a_demo
    - baseline_flow_probe_3c_demo
    - baseline_flow_probe_4c_demo
    - baseline_flow_probe_4f_demo
    - teacher_flow_probe_3a_demo
  compare:
    - [d3d_flow_probe_3a_demo, baseline_flow_probe_3a_demo]
    - [d3d_flow_probe_3c_demo, baseline_flow_probe_3c_demo]
    - [d3d_flow_probe_4c_demo, baseline_flow_probe_4c_demo]
    - [d3d_flow_probe_4f_demo, baseline_flow_probe_4f_demo]
  notes:
    - These quarter-width networks train for minutes on synthetic videos, so the results are not comparable with the papers.
demo_modist_probe:
  description: Do MoDist's features hold more motion than RGB-only ones? Flow probes of demo_modist
  experiments:
    - modist_flow_probe_res2_demo
    - modist_flow_probe_res3_demo
    - modist_flow_probe_res4_demo
    - rgb_only_flow_probe_res2_demo
    - rgb_only_flow_probe_res3_demo
    - rgb_only_flow_probe_res4_demo
  compare:
    - [modist_flow_probe_res2_demo, rgb_only_flow_probe_res2_demo]
    - [modist_flow_probe_res3_demo, rgb_only_flow_probe_res3_demo]
    - [modist_flow_probe_res4_demo, rgb_only_flow_probe_res4_demo]
  notes:
    - These quarter-width networks train for minutes on synthetic videos, so the results are not comparable with the papers.
pretrain_modist_k400:
  description: MoDist pretraining on Kinetics-400, evaluated with linear probes (Table 2)
  experiments: [modist_ucf101_linear, modist_hmdb51_linear]
modist_ucf101_linear_and_full:
  description: MoDist on UCF101 (Table 2)
  experiments: [modist_ucf101_linear, modist_ucf101_full, modist_r18_ucf101_linear, modist_r18_ucf101_full, scratch_ucf101_full]
modist_hmdb51_linear_and_full:
  description: MoDist on HMDB51 (Table 2)
  experiments: [modist_hmdb51_linear, modist_hmdb51_full, modist_r18_hmdb51_linear, modist_r18_hmdb51_full, scratch_hmdb51_full]

modist_table3:
  description: MoDist's ablations (Tables 3a to 3d)
  tables: [modist_table3a, modist_table3b, modist_table3c, modist_table3d]
r2plus1d_figure5:
  description: R(2+1)D, Figure 5, length and number of clips
  tables: [r2plus1d_figure5a, r2plus1d_figure5b]

distill_transformers_k400:
  description: MViTv2-S and Video Swin-T, distilled from flow, on Kinetics-400
  experiments: [d3d_mvit_v2_s_k400, d3d_mvit_v2_s_blocks13_k400, d3d_swin3d_t_k400, mvit_v2_s_k400, swin3d_t_k400]
  compare:
    - [d3d_mvit_v2_s_k400, mvit_v2_s_k400]
    - [d3d_mvit_v2_s_blocks13_k400, mvit_v2_s_k400]
    - [d3d_swin3d_t_k400, swin3d_t_k400]
modist_gestures:
  description: Linear probes of MoDist and of RGB-only pretraining on egocentric gestures
  experiments: [egogestar_modist_linear, egogestar_rgb_only_linear, egogestar_random_linear, egogestar_modist, egogestar_rgb_only]
  compare:
    - [egogestar_modist_linear, egogestar_rgb_only_linear]
    - [egogestar_modist_linear, egogestar_random_linear]
