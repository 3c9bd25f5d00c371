# yaml-language-server: $schema=../schemas/tables.json
# MoDist: Motion Distillation for Self-supervised Video Representation Learning. Fanyi Xiao, Joseph Tighe, Davide
# Modolo. 2021 (arXiv:2106.09703). Table 1 describes the networks and Figure 1 draws the method, both without results.

modist_figure2:
  paper: MoDist
  number: Figure 2
  description: A frame and the three motion representations that MoDist compares
  columns: {}
  rows:
    - label: "Frame Difference, Optical Flow, Flow Edges"
      command: "visualize compare-flow VIDEO --methods frame_difference,raft,flow_edges --frame-offset -5 --output inputs.png"

modist_table2:
  paper: MoDist
  number: Table 2
  description: "Self-supervised pretraining, evaluated on UCF101 and HMDB51 by a linear classifier and by full fine-tuning"
  columns:
    ucf101: {label: UCF}
    hmdb51: {label: HMDB}
  rows:
    - {label: "linear: CBT, K600+, S3D, 112², V", reported: {ucf101: 54.0, hmdb51: 29.5}, quoted: CBT (Sun et al. 2019)}
    - label: "linear: MemDPC, K400, R-2D3D-34, 224², V"
      reported: {ucf101: 54.1, hmdb51: 30.5}
      quoted: MemDPC (Han et al. 2020)
    - label: "linear: MIL-NCE, HTM, S3D, 224², V+T"
      reported: {ucf101: 82.7, hmdb51: 53.1}
      quoted: MIL-NCE (Miech et al. 2020)
    - label: "linear: MIL-NCE, HTM, I3D, 224², V+T"
      reported: {ucf101: 83.4, hmdb51: 54.8}
      quoted: MIL-NCE (Miech et al. 2020)
    - label: "linear: XDC, IG65M, R(2+1)D, 224², V+A"
      reported: {ucf101: 85.3, hmdb51: 56.0}
      quoted: XDC (Alwassel et al. 2020)
    - label: "linear: ELO, Youtube8M, R(2+1)D, 224², V+A"
      reported: {hmdb51: 64.5}
      quoted: ELO (Piergiovanni et al. 2020)
    - label: "linear: AVSlowFast, K400, AVSlowFast-50, 224², V+A"
      reported: {ucf101: 77.4, hmdb51: 42.2}
      quoted: AVSlowFast (Xiao et al. 2020)
    - label: "linear: CoCLR, K400, S3D, 128², V"
      reported: {ucf101: 74.5, hmdb51: 46.1}
      quoted: CoCLR (Han et al. 2020)
    - label: "linear: CVRL, K400, R3D-50, 224², V"
      reported: {ucf101: 89.8, hmdb51: 58.3}
      quoted: CVRL (Qian et al. 2021)
    - label: "linear: MoDist, K400, R3D-18, 128², V"
      reported: {ucf101: 90.4, hmdb51: 57.5}
      experiments: {ucf101: modist_r18_ucf101_linear, hmdb51: modist_r18_hmdb51_linear}
    - label: "linear: MoDist, K400, R3D-50, 224², V"
      reported: {ucf101: 91.5, hmdb51: 63.0}
      experiments: {ucf101: modist_ucf101_linear, hmdb51: modist_hmdb51_linear}
    - label: "full: w/o Pretrain, R3D-50, 224², V"
      reported: {ucf101: 69.0, hmdb51: 22.7}
      experiments: {ucf101: scratch_ucf101_full, hmdb51: scratch_hmdb51_full}
    - {label: "full: OPN, UCF, VGG, 227², V", reported: {ucf101: 59.6, hmdb51: 23.8}, quoted: OPN (Lee et al. 2017)}
    - label: "full: 3D-RotNet, K400, R3D-18, 112², V"
      reported: {ucf101: 62.9, hmdb51: 33.7}
      quoted: 3D-RotNet (Jing et al. 2018)
    - label: "full: ST-Puzzle, K400, R3D-18, 224², V"
      reported: {ucf101: 63.9, hmdb51: 33.7}
      quoted: ST-Puzzle (Kim et al. 2019)
    - {label: "full: VCOP, UCF, R(2+1)D, 112², V", reported: {ucf101: 72.4, hmdb51: 30.9}, quoted: VCOP (Xu et al. 2019)}
    - label: "full: DPC, K400, R-2D3D-34, 128², V"
      reported: {ucf101: 75.7, hmdb51: 35.7}
      quoted: DPC (Han et al. 2019)
    - {label: "full: CBT, K600+, S3D, 112², V", reported: {ucf101: 79.5, hmdb51: 44.6}, quoted: CBT (Sun et al. 2019)}
    - label: "full: DynamoNet, Youtube8M-1, STCNet, 112², V"
      reported: {ucf101: 88.1, hmdb51: 59.9}
      quoted: DynamoNet (Diba et al. 2019)
    - label: "full: AVTS, K400, I3D, 224², V+A"
      reported: {ucf101: 83.7, hmdb51: 53.0}
      quoted: AVTS (Korbar et al. 2018)
    - label: "full: AVTS, AudioSet, MC3, 224², V+A"
      reported: {ucf101: 89.0, hmdb51: 61.6}
      quoted: AVTS (Korbar et al. 2018)
    - label: "full: XDC, K400, R(2+1)D, 224², V+A"
      reported: {ucf101: 84.2, hmdb51: 47.1}
      quoted: XDC (Alwassel et al. 2020)
    - label: "full: XDC, IG65M, R(2+1)D, 224², V+A"
      reported: {ucf101: 94.2, hmdb51: 67.4}
      quoted: XDC (Alwassel et al. 2020)
    - label: "full: AVSlowFast, K400, AVSlowFast-50, 224², V+A"
      reported: {ucf101: 87.0, hmdb51: 54.6}
      quoted: AVSlowFast (Xiao et al. 2020)
    - label: "full: CVRL, K400, R3D-50, 224², V"
      reported: {ucf101: 92.9, hmdb51: 67.9}
      quoted: CVRL (Qian et al. 2021)
    - label: "full: SpeedNet, K400, S3D-G, 224², V"
      reported: {ucf101: 81.1, hmdb51: 48.8}
      quoted: SpeedNet (Benaim et al. 2020)
    - label: "full: MemDPC, K400, R-2D3D-34, 224², V"
      reported: {ucf101: 86.1, hmdb51: 54.5}
      quoted: MemDPC (Han et al. 2020)
    - {label: "full: CoCLR, K400, S3D, 128², V", reported: {ucf101: 87.9, hmdb51: 54.6}, quoted: CoCLR (Han et al. 2020)}
    - label: "full: GDT, K400, R(2+1)D, 112², V+A"
      reported: {ucf101: 89.3, hmdb51: 60.0}
      quoted: GDT (Patrick et al. 2020)
    - label: "full: GDT, IG65M, R(2+1)D, 112², V+A"
      reported: {ucf101: 95.2, hmdb51: 72.8}
      quoted: GDT (Patrick et al. 2020)
    - label: "full: MIL-NCE, HTM, S3D, 224², V+T"
      reported: {ucf101: 91.3, hmdb51: 61.0}
      quoted: MIL-NCE (Miech et al. 2020)
    - label: "full: ELO, Youtube8M-2, R(2+1)D, 224², V+A"
      reported: {ucf101: 93.8, hmdb51: 67.4}
      quoted: ELO (Piergiovanni et al. 2020)
    - label: "full: MoDist, K400, R3D-18, 128², V"
      reported: {ucf101: 91.3, hmdb51: 62.1}
      experiments: {ucf101: modist_r18_ucf101_full, hmdb51: modist_r18_hmdb51_full}
    - label: "full: MoDist, K400, R3D-50, 224², V"
      reported: {ucf101: 94.0, hmdb51: 67.4}
      experiments: {ucf101: modist_ucf101_full, hmdb51: modist_hmdb51_full}
    - label: "full: Supervised, K400, S3D, 224², V"
      reported: {ucf101: 96.8, hmdb51: 75.9}
      quoted: S3D-G (Xie et al. 2018)
  compare:
    - [modist_ucf101_full, modist_ucf101_linear]
    - [modist_ucf101_full, scratch_ucf101_full]
    - [modist_hmdb51_full, modist_hmdb51_linear]
    - [modist_hmdb51_full, scratch_hmdb51_full]
  notes:
    - >-
      Results are on split 1, with 30 views of 32 frames (section 4.2). The paper's "Frozen" rows are linear probes.
      Some quoted results, such as those of S3D-G, are averages over three splits.
    - >-
      The paper gives no learning rate or schedule for either protocol, so we follow the authors' release
      (amazon-science/self-supervised-maclr).
    - The gain over CoCLR on UCF101 is 16.7 points in section 4.2 and 17 points in section 1. The table implies 17.0.
    - &crop
      The pretraining crop is not published. We infer 30% to 100% of the area, at aspect ratios from 0.5 to 2, from the
      release's fine-tuning and from CVRL.
    - &stem
      Table 1 gives the motion pathway a 1×7×7 stem, which would ignore every other frame. We use the release's 5×7×7.
    - &probe
      Our linear probes standardize the features and use a learning rate of 0.1, because the release's 32 suits only the
      feature scale of its own checkpoint.

modist_table3a:
  paper: MoDist
  number: Table 3a
  description: "Motion distillation against the visual pathway alone, linear classifier"
  columns:
    ucf101: {label: UCF}
    hmdb51: {label: HMDB}
  rows:
    - label: "RGB-only, K400-mini"
      reported: {ucf101: 63.6, hmdb51: 33.7}
      experiments: {ucf101: rgb_only_mini_ucf101_linear_8, hmdb51: rgb_only_mini_hmdb51_linear_8}
    - label: "MoDist, K400-mini"
      reported: {ucf101: 78.1, hmdb51: 47.2}
      experiments: {ucf101: modist_mini_ucf101_linear_8, hmdb51: modist_mini_hmdb51_linear_8}
    - label: "RGB-only, K400"
      reported: {ucf101: 74.6, hmdb51: 46.3}
      experiments: {ucf101: rgb_only_100_epochs_k400_ucf101_linear_8, hmdb51: rgb_only_100_epochs_k400_hmdb51_linear_8}
    - label: "MoDist, K400"
      reported: {ucf101: 85.5, hmdb51: 57.7}
      experiments: {ucf101: modist_100_epochs_k400_ucf101_linear_8, hmdb51: modist_100_epochs_k400_hmdb51_linear_8}
  compare:
    - [modist_mini_ucf101_linear_8, rgb_only_mini_ucf101_linear_8]
    - [modist_mini_hmdb51_linear_8, rgb_only_mini_hmdb51_linear_8]
    - [modist_100_epochs_k400_ucf101_linear_8, rgb_only_100_epochs_k400_ucf101_linear_8]
    - [modist_100_epochs_k400_hmdb51_linear_8, rgb_only_100_epochs_k400_hmdb51_linear_8]
  notes:
    - >-
      The paper does not state the number of epochs for the rows on full Kinetics-400. We use 100, because Table 3d
      reports the same MoDist results for 100 epochs.
    - >-
      Section 4.2 specifies 32×8 inputs for UCF101 and HMDB51, but we follow the caption of Table 3, which says 8×8. The
      paper does not list the 60,000 videos of K400-mini.
    - *crop
    - *stem
    - *probe

modist_table3b:
  paper: MoDist
  number: Table 3b
  description: "Motion inputs, 100 epochs of K400-mini, linear classifier"
  columns:
    ucf101: {label: UCF}
    hmdb51: {label: HMDB}
  rows:
    - label: RGB-only
      reported: {ucf101: 63.6, hmdb51: 33.7}
      experiments: {ucf101: rgb_only_mini_ucf101_linear_8, hmdb51: rgb_only_mini_hmdb51_linear_8}
    - label: Frame Diff
      reported: {ucf101: 71.6, hmdb51: 40.1}
      experiments:
        ucf101: modist_frame_difference_mini_ucf101_linear_8
        hmdb51: modist_frame_difference_mini_hmdb51_linear_8
    - label: Optical Flow
      reported: {ucf101: 74.1, hmdb51: 44.2}
      experiments: {ucf101: modist_flow_mini_ucf101_linear_8, hmdb51: modist_flow_mini_hmdb51_linear_8}
    - label: Flow Edges
      reported: {ucf101: 78.1, hmdb51: 47.2}
      experiments: {ucf101: modist_mini_ucf101_linear_8, hmdb51: modist_mini_hmdb51_linear_8}
  compare:
    - [modist_frame_difference_mini_ucf101_linear_8, rgb_only_mini_ucf101_linear_8]
    - [modist_frame_difference_mini_hmdb51_linear_8, rgb_only_mini_hmdb51_linear_8]
    - [modist_flow_mini_ucf101_linear_8, rgb_only_mini_ucf101_linear_8]
    - [modist_flow_mini_hmdb51_linear_8, rgb_only_mini_hmdb51_linear_8]
    - [modist_mini_ucf101_linear_8, modist_flow_mini_ucf101_linear_8]
    - [modist_mini_hmdb51_linear_8, modist_flow_mini_hmdb51_linear_8]
  notes:
    - The paper gives a motion threshold only for flow edges (0.02), and no value range for the other two inputs.
    - *crop
    - *stem
    - *probe

modist_table3c:
  paper: MoDist
  number: Table 3c
  description: "MoDist without one of its parts, 100 epochs of K400-mini, linear classifier"
  columns:
    ucf101: {label: UCF}
    hmdb51: {label: HMDB}
  rows:
    - label: MoDist
      reported: {ucf101: 78.1, hmdb51: 47.2}
      experiments: {ucf101: modist_mini_ucf101_linear_8, hmdb51: modist_mini_hmdb51_linear_8}
    - label: − temp. jitter
      reported: {ucf101: 77.4, hmdb51: 47.1}
      experiments: {ucf101: modist_no_jitter_mini_ucf101_linear_8, hmdb51: modist_no_jitter_mini_hmdb51_linear_8}
    - label: − motion thresh
      reported: {ucf101: 77.3, hmdb51: 46.4}
      experiments: {ucf101: modist_no_threshold_mini_ucf101_linear_8, hmdb51: modist_no_threshold_mini_hmdb51_linear_8}
    - label: − Lm
      reported: {ucf101: 77.8, hmdb51: 46.6}
      experiments:
        ucf101: modist_no_motion_loss_mini_ucf101_linear_8
        hmdb51: modist_no_motion_loss_mini_hmdb51_linear_8
  compare:
    - [modist_no_jitter_mini_ucf101_linear_8, modist_mini_ucf101_linear_8]
    - [modist_no_jitter_mini_hmdb51_linear_8, modist_mini_hmdb51_linear_8]
    - [modist_no_threshold_mini_ucf101_linear_8, modist_mini_ucf101_linear_8]
    - [modist_no_threshold_mini_hmdb51_linear_8, modist_mini_hmdb51_linear_8]
    - [modist_no_motion_loss_mini_ucf101_linear_8, modist_mini_ucf101_linear_8]
    - [modist_no_motion_loss_mini_hmdb51_linear_8, modist_mini_hmdb51_linear_8]
  notes:
    - >-
      The paper does not say how its Sobel filter is scaled. With the standard kernel, γ = 0.02 rejects almost no clips
      of real video, so "− motion thresh" may give the same result as the first row. The training log shows the effect
      of γ.
    - *crop
    - *stem
    - *probe

modist_table3d:
  paper: MoDist
  number: Table 3d
  description: "Epochs of pre-training on Kinetics-400, linear classifier"
  columns:
    ucf101: {label: UCF}
    hmdb51: {label: HMDB}
  rows:
    - label: 100 epochs
      reported: {ucf101: 85.5, hmdb51: 57.7}
      experiments: {ucf101: modist_100_epochs_k400_ucf101_linear_8, hmdb51: modist_100_epochs_k400_hmdb51_linear_8}
    - label: 200 epochs
      reported: {ucf101: 87.3, hmdb51: 59.0}
      experiments: {ucf101: modist_200_epochs_k400_ucf101_linear_8, hmdb51: modist_200_epochs_k400_hmdb51_linear_8}
    - label: 400 epochs
      reported: {ucf101: 88.6, hmdb51: 61.8}
      experiments: {ucf101: modist_400_epochs_k400_ucf101_linear_8, hmdb51: modist_400_epochs_k400_hmdb51_linear_8}
    - label: 600 epochs
      reported: {ucf101: 89.9, hmdb51: 62.1}
      experiments: {ucf101: modist_k400_ucf101_linear_8, hmdb51: modist_k400_hmdb51_linear_8}
  compare:
    - [modist_200_epochs_k400_ucf101_linear_8, modist_100_epochs_k400_ucf101_linear_8]
    - [modist_200_epochs_k400_hmdb51_linear_8, modist_100_epochs_k400_hmdb51_linear_8]
    - [modist_400_epochs_k400_ucf101_linear_8, modist_200_epochs_k400_ucf101_linear_8]
    - [modist_400_epochs_k400_hmdb51_linear_8, modist_200_epochs_k400_hmdb51_linear_8]
    - [modist_k400_ucf101_linear_8, modist_400_epochs_k400_ucf101_linear_8]
    - [modist_k400_hmdb51_linear_8, modist_400_epochs_k400_hmdb51_linear_8]
  notes:
    - *crop
    - *stem
    - *probe

modist_table4:
  paper: MoDist
  number: Table 4
  description: "Something-Something V2, full fine-tuning and a linear classifier"
  columns:
    full: {label: Full}
    linear: {label: Linear}
  rows:
    - label: "R3D-50, K400, supervised"
      reported: {full: 55.5, linear: 16.3}
      experiments: {full: supervised_ssv2_full, linear: supervised_ssv2_linear}
    - {label: Rand Init, reported: {full: 45.4}, experiments: {full: scratch_ssv2_full}}
    - label: "RGB-only, K400"
      reported: {full: 54.9, linear: 16.6}
      experiments: {full: rgb_only_ssv2_full, linear: rgb_only_ssv2_linear}
    - label: "MoDist, K400"
      reported: {full: 57.4, linear: 27.1}
      experiments: {full: modist_ssv2_full, linear: modist_ssv2_linear}
  compare:
    - [modist_ssv2_full, rgb_only_ssv2_full]
    - [modist_ssv2_full, supervised_ssv2_full]
    - [modist_ssv2_full, scratch_ssv2_full]
    - [modist_ssv2_linear, rgb_only_ssv2_linear]
    - [modist_ssv2_linear, supervised_ssv2_linear]
  notes:
    - >-
      For unspecified settings, such as the number of test views, the paper refers to SlowFast's implementation (section
      4.3).
    - *crop
    - *stem
    - >-
      The paper gives no recipe for these linear probes. Ours keep the clips and the 22 epochs of fine-tuning, and are
      otherwise trained like those on UCF101: on standardized features, without dropout, at a learning rate of 0.1.

modist_table5:
  paper: MoDist
  number: Table 5
  description: "Action detection on AVA (validation subset, 60 classes)"
  columns:
    ava: {label: mAP, metric: frame_map}
  rows:
    - {label: "Faster-RCNN, ImageNet, supervised", reported: {ava: 15.3}, experiment: imagenet_ava}
    - {label: "Faster-RCNN, K400, supervised", reported: {ava: 21.9}, experiment: supervised_ava}
    - {label: Rand Init, reported: {ava: 6.6}, experiment: scratch_ava}
    - {label: "CVRL, K400", reported: {ava: 16.3}, quoted: CVRL (Qian et al. 2021)}
    - {label: "RGB-only, K400", reported: {ava: 18.6}, experiment: rgb_only_ava}
    - {label: "MoDist, K400", reported: {ava: 22.1}, experiment: modist_ava}
  compare:
    - [modist_ava, rgb_only_ava]
    - [modist_ava, supervised_ava]
  notes:
    - >-
      The detector is SlowFast's Faster R-CNN with Table 1's visual pathway as its backbone, on 8×8 clips (section 4.4).
      The paper names neither AVA's version nor its person boxes. We assume v2.1 and the boxes that PySlowFast publishes
      (docs/detection.md), and mark a result on any others. Boxes from a COCO detector cost an estimated 1.5 to 3 mAP.
    - *crop
    - *stem

modist_table6:
  paper: MoDist
  number: Table 6
  description: Full fine-tuning on fractions of UCF101's training set
  columns:
    percent_1: {label: 1%}
    percent_5: {label: 5%}
    percent_20: {label: 20%}
    percent_40: {label: 40%}
    percent_60: {label: 60%}
    percent_80: {label: 80%}
    percent_100: {label: 100%}
  rows:
    - label: Supervised
      reported:
        percent_1: 69.3
        percent_5: 85.1
        percent_20: 93.0
        percent_40: 94.5
        percent_60: 94.7
        percent_80: 95.8
        percent_100: 95.4
      experiments:
        percent_1: supervised_ucf101_1_percent
        percent_5: supervised_ucf101_5_percent
        percent_20: supervised_ucf101_20_percent
        percent_40: supervised_ucf101_40_percent
        percent_60: supervised_ucf101_60_percent
        percent_80: supervised_ucf101_80_percent
        percent_100: supervised_ucf101_100_percent
    - label: RGB-only
      reported:
        percent_1: 32.9
        percent_5: 62.8
        percent_20: 82.2
        percent_40: 86.5
        percent_60: 87.8
        percent_80: 89.5
        percent_100: 89.0
      experiments:
        percent_1: rgb_only_ucf101_1_percent
        percent_5: rgb_only_ucf101_5_percent
        percent_20: rgb_only_ucf101_20_percent
        percent_40: rgb_only_ucf101_40_percent
        percent_60: rgb_only_ucf101_60_percent
        percent_80: rgb_only_ucf101_80_percent
        percent_100: rgb_only_ucf101_100_percent
    - label: MoDist
      reported:
        percent_1: 42.8
        percent_5: 71.9
        percent_20: 89.1
        percent_40: 91.3
        percent_60: 92.9
        percent_80: 93.4
        percent_100: 94.0
      experiments:
        percent_1: modist_ucf101_1_percent
        percent_5: modist_ucf101_5_percent
        percent_20: modist_ucf101_20_percent
        percent_40: modist_ucf101_40_percent
        percent_60: modist_ucf101_60_percent
        percent_80: modist_ucf101_80_percent
        percent_100: modist_ucf101_full
  compare:
    - [modist_ucf101_1_percent, rgb_only_ucf101_1_percent]
    - [modist_ucf101_5_percent, rgb_only_ucf101_5_percent]
    - [modist_ucf101_20_percent, rgb_only_ucf101_20_percent]
    - [modist_ucf101_40_percent, rgb_only_ucf101_40_percent]
    - [modist_ucf101_60_percent, rgb_only_ucf101_60_percent]
    - [modist_ucf101_80_percent, rgb_only_ucf101_80_percent]
    - [modist_ucf101_full, rgb_only_ucf101_100_percent]
  notes:
    - "The paper's last row is the difference of MoDist and RGB-only: 9.9, 9.1, 6.9, 4.8, 5.1, 3.9 and 5.0 points."
    - >-
      The paper specifies neither the videos nor the schedule for each fraction. We scale the number of steps by the
      fraction, with a minimum of 3,000.
    - *crop
    - *stem

modist_figure3:
  paper: MoDist
  number: Figure 3
  description: Grad-CAM of linear probes on MoDist and RGB-only features, on UCF101
  columns: {}
  rows:
    - label: MoDist
      experiment: modist_ucf101_linear
      command: "visualize gradcam modist_ucf101_linear VIDEO --compare-to rgb_only_ucf101_linear --output gradcam.png"
    - {label: RGB-only, experiment: rgb_only_ucf101_linear}
  compare:
    - [modist_ucf101_linear, rgb_only_ucf101_linear]
