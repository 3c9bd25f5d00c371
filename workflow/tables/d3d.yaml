# yaml-language-server: $schema=../schemas/tables.json
# D3D: Distilled 3D Networks for Video Action Recognition. Jonathan C. Stroud, David A. Ross, Chen Sun, Jia Deng, Rahul
# Sukthankar. WACV 2020 (arXiv:1812.08249), and its supplement. Figures 1, 2 and 3 and the supplement's Figure 4 are
# diagrams of the method and of the decoders, without results.

d3d_table1:
  paper: D3D
  number: Table 1
  description: Optical flow that three decoders predict from the features of layer 3A
  columns:
    epe: {label: EPE, metric: end_point_error, protocol: one_clip}
  rows:
    - {label: All zeros, metric: end_point_error_zeros, reported: {epe: 2.92}, experiment: baseline_flow_probe_pwc_k400}
    - {label: PWC on flow, reported: {epe: 0.63}, experiment: teacher_flow_probe_pwc_k400}
    - {label: Simple on RGB, reported: {epe: 2.93}, experiment: baseline_flow_probe_simple_k400}
    - {label: Spatial on RGB, reported: {epe: 2.34}, experiment: baseline_flow_probe_spatial_k400}
    - {label: PWC on RGB, reported: {epe: 2.08}, experiment: baseline_flow_probe_pwc_k400}
  compare:
    - [baseline_flow_probe_pwc_k400, baseline_flow_probe_spatial_k400]
    - [baseline_flow_probe_spatial_k400, baseline_flow_probe_simple_k400]
  notes:
    - >-
      The table does not say whether S3D-G is trained together with the decoder. We freeze it, because the text refers
      to the features of a network that was trained for action recognition.
    - >-
      The paper does not specify the unit, the resolution or the clips behind its errors. We measure them in pixels of
      the stored frames, on the decoder's 28 × 28 grid (Figure 5), for the center clip of each validation video. The
      reference is TV-L1 flow rather than ground truth.
    - >-
      We scale S3D-G's learning rate of 0.1 from a batch size of 336 to 12, which gives 0.00357. The paper implies 0.1,
      at which our decoders diverge.

d3d_figure4:
  paper: D3D
  number: Figure 4
  description: Optical flow that the PWC decoder predicts from each layer of S3D-G and of D3D
  columns:
    1a: {label: 1A, metric: end_point_error}
    2a: {label: 2A, metric: end_point_error}
    2b: {label: 2B, metric: end_point_error}
    2c: {label: 2C, metric: end_point_error}
    3a: {label: 3A, metric: end_point_error}
    3b: {label: 3B, metric: end_point_error}
    3c: {label: 3C, metric: end_point_error}
    4a: {label: 4A, metric: end_point_error}
    4b: {label: 4B, metric: end_point_error}
    4c: {label: 4C, metric: end_point_error}
    4d: {label: 4D, metric: end_point_error}
    4e: {label: 4E, metric: end_point_error}
    4f: {label: 4F, metric: end_point_error}
    5a: {label: 5A, metric: end_point_error}
    5b: {label: 5B, metric: end_point_error}
    5c: {label: 5C, metric: end_point_error}
  rows:
    - label: S3D-G
      experiments: {
        1a: baseline_flow_probe_pwc_1a_k400, 2a: baseline_flow_probe_pwc_2a_k400, 2b: baseline_flow_probe_pwc_2b_k400,
        2c: baseline_flow_probe_pwc_2c_k400, 3a: baseline_flow_probe_pwc_k400, 3b: baseline_flow_probe_pwc_3b_k400,
        3c: baseline_flow_probe_pwc_3c_k400, 4a: baseline_flow_probe_pwc_4a_k400, 4b: baseline_flow_probe_pwc_4b_k400,
        4c: baseline_flow_probe_pwc_4c_k400, 4d: baseline_flow_probe_pwc_4d_k400, 4e: baseline_flow_probe_pwc_4e_k400,
        4f: baseline_flow_probe_pwc_4f_k400, 5a: baseline_flow_probe_pwc_5a_k400, 5b: baseline_flow_probe_pwc_5b_k400,
        5c: baseline_flow_probe_pwc_5c_k400
      }
    - label: D3D
      experiments: {
        1a: d3d_flow_probe_pwc_1a_k400, 2a: d3d_flow_probe_pwc_2a_k400, 2b: d3d_flow_probe_pwc_2b_k400,
        2c: d3d_flow_probe_pwc_2c_k400, 3a: d3d_flow_probe_pwc_k400, 3b: d3d_flow_probe_pwc_3b_k400,
        3c: d3d_flow_probe_pwc_3c_k400, 4a: d3d_flow_probe_pwc_4a_k400, 4b: d3d_flow_probe_pwc_4b_k400,
        4c: d3d_flow_probe_pwc_4c_k400, 4d: d3d_flow_probe_pwc_4d_k400, 4e: d3d_flow_probe_pwc_4e_k400,
        4f: d3d_flow_probe_pwc_4f_k400, 5a: d3d_flow_probe_pwc_5a_k400, 5b: d3d_flow_probe_pwc_5b_k400,
        5c: d3d_flow_probe_pwc_5c_k400
      }
    - label: S3D-G (ft)
      experiments: {
        1a: baseline_flow_tuned_pwc_1a_k400, 2a: baseline_flow_tuned_pwc_2a_k400, 2b: baseline_flow_tuned_pwc_2b_k400,
        2c: baseline_flow_tuned_pwc_2c_k400, 3a: baseline_flow_tuned_pwc_3a_k400, 3b: baseline_flow_tuned_pwc_3b_k400,
        3c: baseline_flow_tuned_pwc_3c_k400, 4a: baseline_flow_tuned_pwc_4a_k400, 4b: baseline_flow_tuned_pwc_4b_k400,
        4c: baseline_flow_tuned_pwc_4c_k400, 4d: baseline_flow_tuned_pwc_4d_k400, 4e: baseline_flow_tuned_pwc_4e_k400,
        4f: baseline_flow_tuned_pwc_4f_k400, 5a: baseline_flow_tuned_pwc_5a_k400, 5b: baseline_flow_tuned_pwc_5b_k400,
        5c: baseline_flow_tuned_pwc_5c_k400
      }
    - label: D3D (ft)
      experiments: {
        1a: d3d_flow_tuned_pwc_1a_k400, 2a: d3d_flow_tuned_pwc_2a_k400, 2b: d3d_flow_tuned_pwc_2b_k400,
        2c: d3d_flow_tuned_pwc_2c_k400, 3a: d3d_flow_tuned_pwc_3a_k400, 3b: d3d_flow_tuned_pwc_3b_k400,
        3c: d3d_flow_tuned_pwc_3c_k400, 4a: d3d_flow_tuned_pwc_4a_k400, 4b: d3d_flow_tuned_pwc_4b_k400,
        4c: d3d_flow_tuned_pwc_4c_k400, 4d: d3d_flow_tuned_pwc_4d_k400, 4e: d3d_flow_tuned_pwc_4e_k400,
        4f: d3d_flow_tuned_pwc_4f_k400, 5a: d3d_flow_tuned_pwc_5a_k400, 5b: d3d_flow_tuned_pwc_5b_k400,
        5c: d3d_flow_tuned_pwc_5c_k400
      }
  compare:
    - [d3d_flow_probe_pwc_1a_k400, baseline_flow_probe_pwc_1a_k400]
    - [d3d_flow_probe_pwc_2a_k400, baseline_flow_probe_pwc_2a_k400]
    - [d3d_flow_probe_pwc_2b_k400, baseline_flow_probe_pwc_2b_k400]
    - [d3d_flow_probe_pwc_2c_k400, baseline_flow_probe_pwc_2c_k400]
    - [d3d_flow_probe_pwc_k400, baseline_flow_probe_pwc_k400]
    - [d3d_flow_probe_pwc_3b_k400, baseline_flow_probe_pwc_3b_k400]
    - [d3d_flow_probe_pwc_3c_k400, baseline_flow_probe_pwc_3c_k400]
    - [d3d_flow_probe_pwc_4a_k400, baseline_flow_probe_pwc_4a_k400]
    - [d3d_flow_probe_pwc_4b_k400, baseline_flow_probe_pwc_4b_k400]
    - [d3d_flow_probe_pwc_4c_k400, baseline_flow_probe_pwc_4c_k400]
    - [d3d_flow_probe_pwc_4d_k400, baseline_flow_probe_pwc_4d_k400]
    - [d3d_flow_probe_pwc_4e_k400, baseline_flow_probe_pwc_4e_k400]
    - [d3d_flow_probe_pwc_4f_k400, baseline_flow_probe_pwc_4f_k400]
    - [d3d_flow_probe_pwc_5a_k400, baseline_flow_probe_pwc_5a_k400]
    - [d3d_flow_probe_pwc_5b_k400, baseline_flow_probe_pwc_5b_k400]
    - [d3d_flow_probe_pwc_5c_k400, baseline_flow_probe_pwc_5c_k400]
  notes:
    - >-
      The figure gives no exact values. "ft" fine-tunes the network up to the probed layer together with the decoder.
      Later layers are not computed.

d3d_figure5:
  paper: D3D
  number: Figure 5
  description: "A frame, its TV-L1 flow, and the flow that the PWC decoder predicts at layer 3A of S3D-G and of D3D"
  columns: {}
  rows:
    - label: S3D-G and D3D
      experiment: d3d_flow_probe_pwc_k400
      command: visualize predicted-flow baseline_flow_probe_pwc_k400 VIDEO --compare-to d3d_flow_probe_pwc_k400 --output flow.png
    - {label: S3D-G, experiment: baseline_flow_probe_pwc_k400}

d3d_figure6:
  paper: D3D
  number: "Figure 6; Supplement, Figure 1"
  description: "More frames, their TV-L1 flow, and the flow that the PWC decoder predicts at layer 3A"
  columns: {}
  rows:
    - label: D3D with finetuning
      experiment: d3d_flow_tuned_pwc_3a_k400
      command: visualize predicted-flow d3d_flow_tuned_pwc_3a_k400 VIDEO --output flow.png
    - {label: S3D-G, experiment: baseline_flow_probe_pwc_k400}
    - {label: D3D, experiment: d3d_flow_probe_pwc_k400}

d3d_table2:
  paper: D3D
  number: Table 2
  description: D3D on Kinetics-400
  columns:
    october_2018: {label: "Kinetics-400, October 2018"}
    full: {label: "Kinetics-400, full (*)"}
  rows:
    - {label: ARTNet (RGB+Flow), reported: {full: 72.4}, quoted: ARTNet (Wang et al. 2018)}
    - {label: TSN (RGB+Flow), reported: {full: 73.9}, quoted: TSN (Wang et al. 2016)}
    - {label: R(2+1)D (RGB+Flow), reported: {full: 75.4}, quoted: R(2+1)D (Tran et al. 2018)}
    - {label: NL I3D (RGB), reported: {full: 77.7}, quoted: Non-local networks (Wang et al. 2018)}
    - {label: SAN (RGB+Flow+Audio), reported: {full: 77.7}, quoted: SAN (Bian et al. 2017)}
    - {label: I3D (RGB), reported: {october_2018: 70.6, full: 71.1}, experiments: {october_2018: i3d_rgb_k400}}
    - {label: I3D (Flow), reported: {october_2018: 62.1, full: 63.9}, experiments: {october_2018: i3d_flow_k400}}
    - label: I3D (RGB+Flow)
      reported: {october_2018: 72.6, full: 74.1}
      experiments: {october_2018: i3d_two_stream_k400}
    - {label: S3D-G (RGB), reported: {october_2018: 74.0, full: 74.7}, experiments: {october_2018: baseline_k400}}
    - {label: S3D-G (Flow), reported: {october_2018: 67.3, full: 68.0}, experiments: {october_2018: teacher_k400}}
    - {label: S3D-G (RGB+Flow), reported: {october_2018: 76.2, full: 77.2}, experiments: {october_2018: two_stream_k400}}
    - {label: D3D (RGB), reported: {october_2018: 75.9}, experiments: {october_2018: d3d_k400}}
    - {label: D3D+S3D-G (RGB+RGB), reported: {october_2018: 76.5}, experiments: {october_2018: d3d_s3dg_k400}}
  compare:
    - [d3d_k400, baseline_k400]
    - [d3d_k400, two_stream_k400]
    - [d3d_s3dg_k400, two_stream_k400]
    - [two_stream_k400, baseline_k400]
    - [baseline_k400, i3d_rgb_k400]
  notes:
    - >-
      The first column was measured on the videos that were available in October 2018 (226,000 of the 247,000 training
      videos of Kinetics-400). Your copy will contain a different subset, whose size is shown in the report.
    - The second column quotes earlier papers. Our results for its I3D and S3D-G rows are in S3D-G's Table 4.
    - >-
      With `use_released`, the I3D rows use DeepMind's checkpoints, which were trained on the full list. The papers do
      not say whether S3D-G's flow was rescaled with its square frames. Ours is, so if theirs was not, their temporal
      stream gets too little horizontal flow here. The flow row shows the effect.

d3d_table3:
  paper: D3D
  number: Table 3
  description: D3D on Kinetics-600
  columns:
    october_2018: {label: "Kinetics-600, October 2018"}
    full: {label: "Kinetics-600, full (*)"}
  rows:
    - label: I3D (RGB)
      reported: {october_2018: 73.6, full: 71.9}
      experiments: {october_2018: i3d_rgb_k600}
      differs: "the paper's I3D has other settings here than in Table 2, those of Carreira et al. 2018"
    - {label: S3D-G (RGB), reported: {october_2018: 76.6}, experiments: {october_2018: baseline_k600}}
    - {label: S3D-G (Flow), reported: {october_2018: 69.7}, experiments: {october_2018: teacher_k600}}
    - {label: S3D-G (RGB+Flow), reported: {october_2018: 78.6}, experiments: {october_2018: two_stream_k600}}
    - {label: D3D (RGB), reported: {october_2018: 77.9}, experiments: {october_2018: d3d_k600}}
    - {label: D3D+S3D-G (RGB+RGB), reported: {october_2018: 79.1}, experiments: {october_2018: d3d_s3dg_k600}}
  compare:
    - [d3d_k600, baseline_k600]
    - [d3d_k600, two_stream_k600]
    - [d3d_s3dg_k600, two_stream_k600]
    - [two_stream_k600, baseline_k600]
  notes:
    - >-
      The first column was measured on the videos that were available in October 2018 (369,000 of the 393,000 training
      videos of Kinetics-600). Your copy will contain a different subset, whose size is shown in the report.
    - The caption attributes the starred list to Kinetics-400, which we assume is a typo for Kinetics-600.

d3d_table4:
  paper: D3D
  number: Table 4
  description: D3D fine-tuned on UCF101 and HMDB51
  columns:
    ucf101: {label: UCF-101}
    hmdb51: {label: HMDB-51}
  rows:
    - {label: P3D, reported: {ucf101: 88.6}, quoted: P3D (Qiu et al. 2017)}
    - {label: C3D, reported: {ucf101: 82.3, hmdb51: 51.6}, quoted: C3D (Tran et al. 2015)}
    - {label: Res3D, reported: {ucf101: 85.8, hmdb51: 54.9}, quoted: Res3D (Tran et al. 2017)}
    - {label: ARTNet, reported: {ucf101: 94.3, hmdb51: 70.9}, quoted: ARTNet (Wang et al. 2018)}
    - {label: I3D, reported: {ucf101: 95.6, hmdb51: 74.8}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: R(2+1)D, reported: {ucf101: 96.8, hmdb51: 74.5}, quoted: R(2+1)D (Tran et al. 2018)}
    - {label: S3D-G, reported: {ucf101: 96.8, hmdb51: 75.9}, quoted: S3D-G (Xie et al. 2018)}
    - {label: I3D Two-Stream, reported: {ucf101: 98.0, hmdb51: 80.7}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: ActionFlowNet, reported: {ucf101: 83.9, hmdb51: 56.4}, quoted: ActionFlowNet (Ng et al. 2018)}
    - {label: MFNet, reported: {hmdb51: 56.8}, quoted: "MFNet (Lee et al. 2018), as in Piergiovanni and Ryoo 2018"}
    - {label: Rep. Flow, reported: {hmdb51: 65.4}, quoted: Representation Flow (Piergiovanni and Ryoo 2018)}
    - {label: MV-CNN, reported: {ucf101: 86.4}, quoted: MV-CNN (Zhang et al. 2016)}
    - {label: TVNet+IDT, reported: {ucf101: 95.4, hmdb51: 72.6}, quoted: TVNet (Fan et al. 2018)}
    - {label: Hidden Two-Stream, reported: {ucf101: 97.1, hmdb51: 78.7}, quoted: Hidden Two-Stream (Zhu et al. 2017)}
    - label: D3D (Kinetics-400 pretrain)
      reported: {ucf101: 97.0, hmdb51: 78.7}
      experiments: {ucf101: d3d_ucf101, hmdb51: d3d_hmdb51}
    - label: D3D (Kinetics-600 pretrain)
      reported: {ucf101: 97.1, hmdb51: 79.3}
      experiments: {ucf101: d3d_k600_ucf101, hmdb51: d3d_k600_hmdb51}
    - label: D3D + D3D
      reported: {ucf101: 97.6, hmdb51: 80.5}
      experiments: {ucf101: d3d_d3d_ucf101, hmdb51: d3d_d3d_hmdb51}
  compare:
    - [d3d_k600_ucf101, d3d_ucf101]
    - [d3d_d3d_ucf101, d3d_ucf101]
    - [d3d_k600_hmdb51, d3d_hmdb51]
    - [d3d_d3d_hmdb51, d3d_hmdb51]
  notes:
    - >-
      D3D reports its own results on test split 1, but the quoted results of S3D-G and R(2+1)D are averages over three
      splits. To get such averages, run d3d_ucf101_splits, d3d_hmdb51_splits or the related experiments in
      transfer.yaml.
    - >-
      The paper does not say which two networks form the ensemble D3D + D3D. We use those of the two preceding rows,
      which were pretrained on Kinetics-400 and Kinetics-600.

d3d_table5:
  paper: D3D
  number: Table 5
  description: "Action detection on AVA (v2.1, validation subset) with different backbones"
  columns:
    ava: {label: AVA, metric: frame_map}
  rows:
    - {label: "I3D w/ RPN, Kinetics-600", reported: {ava: 21.9}, quoted: Girdhar et al. 2018}
    - {label: "I3D w/ RPN + JFT, Kinetics-400", reported: {ava: 22.8}, quoted: Girdhar et al. 2018}
    - label: "S3D-G w/ ResNet RPN, Kinetics-400"
      reported: {ava: 22.0}
      experiment: s3dg_ava
    - {label: "D3D w/ ResNet RPN, Kinetics-400", reported: {ava: 23.0}, experiment: d3d_ava}
  compare:
    - [d3d_ava, s3dg_ava]
  notes:
    - >-
      Like D3D and S3D-G, we use the detector of the AVA paper (Gu et al. 2018) with three changes from Girdhar et al.
      2018. It is a Faster R-CNN that takes 50 RGB frames and gets its proposals from a separate ResNet (section 5.5).
      The paper gives no learning rate, schedule, batch size per GPU or frame size. Our choices are documented in
      workflow/recipes.

d3d_table6:
  paper: D3D
  number: Table 6
  description: Ablations of D3D on Kinetics-400
  columns:
    kinetics400: {label: Kinetics-400}
  rows:
    - {label: S3D-G, reported: {kinetics400: 74.0}, experiment: baseline_k400}
    - {label: S3D-G temporal stream, reported: {kinetics400: 67.3}, experiment: teacher_k400}
    - {label: S3D-G with 3D CNN flow, reported: {kinetics400: 69.7}, experiment: s3dg_predicted_flow_k400}
    - {label: S3D-G with flow loss, reported: {kinetics400: 74.3}, experiment: s3dg_flow_loss_k400}
    - {label: "S3D-G, clipped like the row above (ours)", experiment: baseline_clipped_k400}
    - {label: D3D distilled at layer 2C, reported: {kinetics400: 74.4}, experiment: d3d_conv2c_k400}
    - {label: D3D distilled at layer 4C, reported: {kinetics400: 74.5}, experiment: d3d_mixed4c_k400}
    - {label: D3D distilled at layer 4F, reported: {kinetics400: 74.8}, experiment: d3d_mixed4f_k400}
    - {label: D3D without action loss, reported: {kinetics400: 58.8}, experiment: d3d_without_action_k400}
    - {label: D3D distilled from spatial stream, reported: {kinetics400: 74.3}, experiment: d3d_from_spatial_k400}
    - {label: D3D, reported: {kinetics400: 75.9}, experiment: d3d_k400}
  compare:
    - [d3d_k400, baseline_k400]
    - [s3dg_predicted_flow_k400, teacher_k400]
    - [s3dg_flow_loss_k400, baseline_clipped_k400]
    - [d3d_conv2c_k400, baseline_k400]
    - [d3d_mixed4c_k400, baseline_k400]
    - [d3d_mixed4f_k400, baseline_k400]
    - [d3d_without_action_k400, d3d_k400]
    - [d3d_from_spatial_k400, baseline_k400]
  notes:
    - >-
      The published results were measured on the videos that were available in October 2018. Your copy will contain a
      different subset, whose size is shown in the report.
    - >-
      For the two rows that predict flow, section 4.1 names the Simple decoder, but section 5.6 names the PWC decoder.
      We use PWC. The experiments s3dg_predicted_flow_simple_k400 and s3dg_flow_loss_simple_k400 use the Simple decoder.
    - >-
      λ is 1, except at layer 4F, where it is 100 (section 5.6). The paper gives no weight or unit for the flow loss. We
      use a weight of 0.01 and clip the gradients, because training otherwise diverges at S3D-G's learning rate. The
      flow loss therefore starts at about 1% of the action loss. With a weight of 1, the decoder does no better than
      predicting zero flow, even with clipping.
    - >-
      For "3D CNN flow", the layers that predict flow are trained with the recipe of section 5.2. The paper does not
      specify their initialization, so we use random weights.

d3d_figure7:
  paper: D3D
  number: "Figure 7; Supplement, Figure 2"
  description: Per-class accuracy of D3D on Kinetics-400
  columns:
    kinetics400: {label: Kinetics-400}
  rows:
    - {label: D3D, experiment: d3d_k400}
  notes:
    - >-
      The figure shows the 25 best and the 25 worst classes, without exact values. Our report shows them under
      "Classes", and the evaluation's metrics.json has the accuracy of every class.

d3d_figure8:
  paper: D3D
  number: "Figure 8; Supplement, Figure 3"
  description: The effect of distillation on per-class accuracy on Kinetics-400
  columns:
    kinetics400: {label: Kinetics-400}
    gained: {label: Classes that gain, metric: classes_gained}
    lost: {label: Classes that lose, metric: classes_lost}
  rows:
    - {label: D3D, experiments: {kinetics400: d3d_k400}}
    - {label: S3D-G, experiments: {kinetics400: baseline_k400}}
    - label: D3D − S3D-G
      reported: {gained: 203, lost: 103}
      command: visualize plot class-differences d3d_figure8
  compare:
    - [d3d_k400, baseline_k400]
  notes:
    - >-
      The figure shows the 25 largest gains and the 25 largest losses. Our report shows them under "Classes", and counts
      how many classes get better or worse.
    - >-
      The caption equates 203 of 400 classes with 50.8%, and 103 with 27.3%. The latter is inconsistent, since 103
      classes are 25.8%, and 27.3% would be 109 classes. Differences below 0.1 points count as ties.
