# yaml-language-server: $schema=../schemas/tables.json
# R(2+1)D: A Closer Look at Spatiotemporal Convolutions for Action Recognition. Du Tran, Heng Wang, Lorenzo Torresani,
# Jamie Ray, Yann LeCun, Manohar Paluri. CVPR 2018 (arXiv:1711.11248). Table 1 and Figures 1 and 2 describe the
# networks, without results.

r2plus1d_table2:
  paper: R(2+1)D
  number: Table 2
  description: "Twelve networks of 18 layers on Kinetics-400, on clips of 8 and of 16 frames"
  columns:
    parameters: {label: "# params", metric: parameters_m}
    clip_8: {label: "Clip@1, 8 frames", metric: clip_top1}
    video_8: {label: "Video@1, 8 frames"}
    clip_16: {label: "Clip@1, 16 frames", metric: clip_top1}
    video_16: {label: "Video@1, 16 frames"}
  rows:
    - label: R2D
      reported: {parameters: 11.4, clip_8: 46.7, video_8: 59.5, clip_16: 47.0, video_16: 58.9}
      experiment: r2d_18_8f_k400
      experiments: {clip_16: r2d_18_16f_k400, video_16: r2d_18_16f_k400}
    - label: f-R2D
      reported: {parameters: 11.4, clip_8: 48.1, video_8: 59.4, clip_16: 50.3, video_16: 60.5}
      experiment: f_r2d_18_8f_k400
      experiments: {clip_16: f_r2d_18_16f_k400, video_16: f_r2d_18_16f_k400}
    - label: R3D
      reported: {parameters: 33.4, clip_8: 49.4, video_8: 61.8, clip_16: 52.5, video_16: 64.2}
      experiment: r3d_18_8f_k400
      experiments: {clip_16: r3d_18_16f_k400, video_16: r3d_18_16f_k400}
    - label: MC2
      reported: {parameters: 11.4, clip_8: 50.2, video_8: 62.5, clip_16: 53.1, video_16: 64.2}
      experiment: mc2_18_8f_k400
      experiments: {clip_16: mc2_18_16f_k400, video_16: mc2_18_16f_k400}
    - label: MC3
      reported: {parameters: 11.7, clip_8: 50.7, video_8: 62.9, clip_16: 53.7, video_16: 64.7}
      experiment: mc3_18_8f_k400
      experiments: {clip_16: mc3_18_16f_k400, video_16: mc3_18_16f_k400}
    - label: MC4
      reported: {parameters: 12.7, clip_8: 50.5, video_8: 62.5, clip_16: 53.7, video_16: 65.1}
      experiment: mc4_18_8f_k400
      experiments: {clip_16: mc4_18_16f_k400, video_16: mc4_18_16f_k400}
    - label: MC5
      reported: {parameters: 16.9, clip_8: 50.3, video_8: 62.5, clip_16: 53.7, video_16: 65.1}
      experiment: mc5_18_8f_k400
      experiments: {clip_16: mc5_18_16f_k400, video_16: mc5_18_16f_k400}
    - label: rMC2
      reported: {parameters: 33.3, clip_8: 49.8, video_8: 62.1, clip_16: 53.1, video_16: 64.9}
      experiment: rmc2_18_8f_k400
      experiments: {clip_16: rmc2_18_16f_k400, video_16: rmc2_18_16f_k400}
    - label: rMC3
      reported: {parameters: 33.0, clip_8: 49.8, video_8: 62.3, clip_16: 53.2, video_16: 65.0}
      experiment: rmc3_18_8f_k400
      experiments: {clip_16: rmc3_18_16f_k400, video_16: rmc3_18_16f_k400}
    - label: rMC4
      reported: {parameters: 32.0, clip_8: 49.9, video_8: 62.3, clip_16: 53.4, video_16: 65.1}
      experiment: rmc4_18_8f_k400
      experiments: {clip_16: rmc4_18_16f_k400, video_16: rmc4_18_16f_k400}
    - label: rMC5
      reported: {parameters: 27.9, clip_8: 49.4, video_8: 61.2, clip_16: 52.1, video_16: 63.1}
      experiment: rmc5_18_8f_k400
      experiments: {clip_16: rmc5_18_16f_k400, video_16: rmc5_18_16f_k400}
    - label: R(2+1)D
      reported: {parameters: 33.3, clip_8: 52.8, video_8: 64.8, clip_16: 56.8, video_16: 68.0}
      experiment: r2plus1d_18_8f_k400
      experiments: {clip_16: r2plus1d_18_16f_k400, video_16: r2plus1d_18_16f_k400}
  compare:
    - [r2plus1d_18_8f_k400, r3d_18_8f_k400]
    - [r2plus1d_18_16f_k400, r3d_18_16f_k400]
    - [r3d_18_8f_k400, f_r2d_18_8f_k400]
    - [r3d_18_16f_k400, f_r2d_18_16f_k400]
    - [r2plus1d_18_8f_k400, mc3_18_8f_k400]
    - [r2plus1d_18_16f_k400, mc3_18_16f_k400]
  notes:
    - >-
      Video accuracy averages the predictions of ten center-cropped clips (section 4.1). The paper gives one parameter
      count for both clip lengths. We count the parameters of the 8-frame network.
    - &frame_rate
      The paper gives no frame rate. We use Kinetics at 15 fps, as its first author did (facebookresearch/VMZ#55).
    - >-
      According to the text, R(2+1)D gains 6.3 to 9.8 points over 2D networks on 16 frames. The table implies 6.5 to
      9.8.

r2plus1d_figure3:
  paper: R(2+1)D
  number: Figure 3
  description: "Training and testing errors of R3D and R(2+1)D, 18 and 34 layers, on Kinetics-400"
  columns:
    clip: {label: Clip@1, metric: clip_top1}
  rows:
    - {label: "R3D, 18 layers", experiment: r3d_18_16f_k400}
    - {label: "R(2+1)D, 18 layers", experiment: r2plus1d_18_16f_k400}
    - {label: "R3D, 34 layers", experiment: r3d_34_16f_k400}
    - {label: "R(2+1)D, 34 layers", experiment: r2plus1d_34_16f_k400}
  compare:
    - [r2plus1d_18_16f_k400, r3d_18_16f_k400]
    - [r2plus1d_34_16f_k400, r3d_34_16f_k400]
  notes:
    - >-
      The figure gives no exact values. Our curves are under "Training" (`visualize plot errors r2plus1d_figure3`), and
      the testing error is 100 minus the final Clip@1. The paper specifies neither the clip length nor the kind of
      error, so we use the clip-level error on 16 frames.

r2plus1d_figure4:
  paper: R(2+1)D
  number: Figure 4
  description: "Accuracy against MACs: twelve networks of 18 layers on Kinetics-400"
  columns:
    flops_8: {label: "FLOPs, 8 frames", metric: gmacs}
    video_8: {label: "Video@1, 8 frames"}
    flops_16: {label: "FLOPs, 16 frames", metric: gmacs}
    video_16: {label: "Video@1, 16 frames"}
  rows:
    - label: R2D
      reported: {video_8: 59.5, video_16: 58.9}
      experiment: r2d_18_8f_k400
      experiments: {flops_16: r2d_18_16f_k400, video_16: r2d_18_16f_k400}
    - label: f-R2D
      reported: {video_8: 59.4, video_16: 60.5}
      experiment: f_r2d_18_8f_k400
      experiments: {flops_16: f_r2d_18_16f_k400, video_16: f_r2d_18_16f_k400}
    - label: R3D
      reported: {video_8: 61.8, video_16: 64.2}
      experiment: r3d_18_8f_k400
      experiments: {flops_16: r3d_18_16f_k400, video_16: r3d_18_16f_k400}
    - label: MC2
      reported: {video_8: 62.5, video_16: 64.2}
      experiment: mc2_18_8f_k400
      experiments: {flops_16: mc2_18_16f_k400, video_16: mc2_18_16f_k400}
    - label: MC3
      reported: {video_8: 62.9, video_16: 64.7}
      experiment: mc3_18_8f_k400
      experiments: {flops_16: mc3_18_16f_k400, video_16: mc3_18_16f_k400}
    - label: MC4
      reported: {video_8: 62.5, video_16: 65.1}
      experiment: mc4_18_8f_k400
      experiments: {flops_16: mc4_18_16f_k400, video_16: mc4_18_16f_k400}
    - label: MC5
      reported: {video_8: 62.5, video_16: 65.1}
      experiment: mc5_18_8f_k400
      experiments: {flops_16: mc5_18_16f_k400, video_16: mc5_18_16f_k400}
    - label: rMC2
      reported: {video_8: 62.1, video_16: 64.9}
      experiment: rmc2_18_8f_k400
      experiments: {flops_16: rmc2_18_16f_k400, video_16: rmc2_18_16f_k400}
    - label: rMC3
      reported: {video_8: 62.3, video_16: 65.0}
      experiment: rmc3_18_8f_k400
      experiments: {flops_16: rmc3_18_16f_k400, video_16: rmc3_18_16f_k400}
    - label: rMC4
      reported: {video_8: 62.3, video_16: 65.1}
      experiment: rmc4_18_8f_k400
      experiments: {flops_16: rmc4_18_16f_k400, video_16: rmc4_18_16f_k400}
    - label: rMC5
      reported: {video_8: 61.2, video_16: 63.1}
      experiment: rmc5_18_8f_k400
      experiments: {flops_16: rmc5_18_16f_k400, video_16: rmc5_18_16f_k400}
    - label: R(2+1)D
      reported: {video_8: 64.8, video_16: 68.0}
      experiment: r2plus1d_18_8f_k400
      experiments: {flops_16: r2plus1d_18_16f_k400, video_16: r2plus1d_18_16f_k400}
  compare:
    - [r2plus1d_18_8f_k400, r3d_18_8f_k400]
    - [r2plus1d_18_16f_k400, r3d_18_16f_k400]
  notes:
    - >-
      The figure gives no exact values, so the accuracies come from Table 2. The text says that R2D is about 7 times
      faster than f-R2D, and that R(2+1)D costs about as much as R3D.

r2plus1d_figure5a:
  paper: R(2+1)D
  number: Figure 5a
  description: "Clips of different lengths, R(2+1)D of 18 layers on Kinetics-400"
  columns:
    clip: {label: Clip accuracy, metric: clip_top1}
    video: {label: Video accuracy}
  rows:
    - {label: 8 frames, reported: {clip: 52.8, video: 64.8}, experiment: r2plus1d_18_8f_k400}
    - {label: 16 frames, reported: {clip: 56.8, video: 68.0}, experiment: r2plus1d_18_16f_k400}
    - {label: 24 frames, experiment: r2plus1d_18_24f_k400}
    - {label: 32 frames, reported: {clip: 60.1, video: 69.4}, experiment: r2plus1d_18_32f_k400}
    - {label: 40 frames, experiment: r2plus1d_18_40f_k400}
    - {label: 48 frames, experiment: r2plus1d_18_48f_k400}
  compare:
    - [r2plus1d_18_16f_k400, r2plus1d_18_8f_k400]
    - [r2plus1d_18_32f_k400, r2plus1d_18_16f_k400]
    - [r2plus1d_18_32f_k400, r2plus1d_18_48f_k400]
  notes:
    - >-
      The figure gives no exact values, so these come from Tables 2 and 3. The text says that clip accuracy increases
      with the clip length, while video accuracy peaks at 32 frames.

r2plus1d_figure5b:
  paper: R(2+1)D
  number: Figure 5b
  description: "Different numbers of clips of a video, R(2+1)D of 18 layers on 32 frames of Kinetics-400"
  columns:
    one: {label: 1 clip, protocol: one_clip}
    five: {label: 5 clips, protocol: five_clips}
    ten: {label: 10 clips, protocol: ten_clips}
    twenty: {label: 20 clips, protocol: twenty_clips}
    fifty: {label: 50 clips, protocol: fifty_clips}
    hundred: {label: 100 clips, protocol: hundred_clips}
  rows:
    - {label: "R(2+1)D, 18 layers, 32 frames", reported: {ten: 69.4}, experiment: r2plus1d_18_32f_k400}
  notes:
    - >-
      The figure gives no exact values, so the result for ten clips comes from Table 3. The text says that 20 clips are
      about 0.5 points less accurate than 100 clips, and five times as fast.

r2plus1d_table3:
  paper: R(2+1)D
  number: Table 3
  description: "Training time and accuracy on short and long clips, R(2+1)D of 18 layers on Kinetics-400"
  columns:
    hours: {label: training time (hours), metric: training_hours}
    clip: {label: Clip@1 (%), metric: clip_top1}
    video: {label: Video@1 (%)}
  rows:
    - label: "train 8, finetune none, test 8"
      reported: {hours: 11.8, clip: 52.8, video: 64.8}
      experiment: r2plus1d_18_8f_k400
    - label: "train 8, finetune none, test 32"
      reported: {hours: 11.8, clip: 51.6, video: 59.0}
      experiment: r2plus1d_18_8f_k400
      protocol: ten_clips_32f
    - label: "train 32, finetune none, test 32"
      reported: {hours: 59.8, clip: 60.1, video: 69.4}
      experiment: r2plus1d_18_32f_k400
    - label: "train 8, finetune 32, test 32"
      reported: {hours: 20.5, clip: 59.8, video: 68.0}
      experiment: r2plus1d_18_8f_to_32f_k400
  compare:
    - [r2plus1d_18_8f_to_32f_k400, r2plus1d_18_8f_k400]
    - [r2plus1d_18_32f_k400, r2plus1d_18_8f_to_32f_k400]
  notes:
    - >-
      The published times were measured on 64 GPUs, and the last row includes the training on 8 frames. The paper does
      not give the number of fine-tuning epochs, but its 8.7 hours correspond to about 6.5 epochs on 32 frames.

r2plus1d_table4:
  paper: R(2+1)D
  number: Table 4
  description: Sports-1M
  columns:
    clip: {label: Clip@1, metric: clip_top1}
    video: {label: Video@1}
    video_top5: {label: Video@5, metric: video_top5}
  rows:
    - {label: DeepVideo, reported: {clip: 41.9, video: 60.9, video_top5: 80.2}, quoted: DeepVideo (Karpathy et al. 2014)}
    - {label: C3D, reported: {clip: 46.1, video: 61.1, video_top5: 85.2}, quoted: C3D (Tran et al. 2015)}
    - label: 2D Resnet-152
      reported: {clip: 46.5, video: 64.6, video_top5: 86.4}
      quoted: "ResNet-152 (He et al. 2016), as in Qiu et al. 2017"
    - {label: Conv pooling, reported: {video: 71.7, video_top5: 90.4}, quoted: Conv pooling (Ng et al. 2015)}
    - {label: P3D, reported: {clip: 47.9, video: 66.4, video_top5: 87.4}, quoted: P3D (Qiu et al. 2017)}
    - {label: R3D-RGB-8frame, reported: {clip: 53.8}, experiments: {clip: r3d_34_8f_sports1m}}
    - label: R(2+1)D-RGB-8frame
      reported: {clip: 56.1, video: 72.0, video_top5: 91.2}
      experiment: r2plus1d_34_8f_rgb_sports1m
    - label: R(2+1)D-Flow-8frame
      reported: {clip: 44.5, video: 65.5, video_top5: 87.2}
      experiment: r2plus1d_34_8f_flow_sports1m
    - label: R(2+1)D-Two-Stream-8frame
      reported: {video: 72.2, video_top5: 91.4}
      experiments: {video: r2plus1d_34_8f_two_stream_sports1m, video_top5: r2plus1d_34_8f_two_stream_sports1m}
    - label: R(2+1)D-RGB-32frame
      reported: {clip: 57.0, video: 73.0, video_top5: 91.5}
      experiment: r2plus1d_34_32f_rgb_sports1m
    - label: R(2+1)D-Flow-32frame
      reported: {clip: 46.4, video: 68.4, video_top5: 88.7}
      experiment: r2plus1d_34_32f_flow_sports1m
    - label: R(2+1)D-Two-Stream-32frame
      reported: {video: 73.3, video_top5: 91.9}
      experiments: {video: r2plus1d_34_32f_two_stream_sports1m, video_top5: r2plus1d_34_32f_two_stream_sports1m}
  compare:
    - [r2plus1d_34_8f_rgb_sports1m, r3d_34_8f_sports1m]
    - [r2plus1d_34_32f_rgb_sports1m, r2plus1d_34_8f_rgb_sports1m]
    - [r2plus1d_34_32f_two_stream_sports1m, r2plus1d_34_32f_rgb_sports1m]
  notes:
    - Videos are evaluated on 100 clips (section 4.4). The flow is Farneback's.

r2plus1d_table5:
  paper: R(2+1)D
  number: Table 5
  description: "Networks of 34 layers on Kinetics-400, from scratch and from Sports-1M"
  columns:
    top1: {label: top1}
    top5: {label: top5, metric: video_top5}
  rows:
    - {label: "I3D-RGB, none", reported: {top1: 67.5, top5: 87.2}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: "I3D-RGB, ImageNet", reported: {top1: 72.1, top5: 90.3}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: "I3D-Flow, ImageNet", reported: {top1: 65.3, top5: 86.2}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: "I3D-Two-Stream, ImageNet", reported: {top1: 75.7, top5: 92.0}, quoted: I3D (Carreira and Zisserman 2017)}
    - {label: "R(2+1)D-RGB, none", reported: {top1: 72.0, top5: 90.0}, experiment: r2plus1d_34_rgb_k400}
    - {label: "R(2+1)D-Flow, none", reported: {top1: 67.5, top5: 87.2}, experiment: r2plus1d_34_flow_k400}
    - {label: "R(2+1)D-Two-Stream, none", reported: {top1: 73.9, top5: 90.9}, experiment: r2plus1d_34_two_stream_k400}
    - {label: "R(2+1)D-RGB, Sports-1M", reported: {top1: 74.3, top5: 91.4}, experiment: r2plus1d_34_rgb_sports1m_k400}
    - {label: "R(2+1)D-Flow, Sports-1M", reported: {top1: 68.5, top5: 88.1}, experiment: r2plus1d_34_flow_sports1m_k400}
    - label: "R(2+1)D-Two-Stream, Sports-1M"
      reported: {top1: 75.4, top5: 91.9}
      experiment: r2plus1d_34_two_stream_sports1m_k400
  compare:
    - [r2plus1d_34_rgb_sports1m_k400, r2plus1d_34_rgb_k400]
    - [r2plus1d_34_flow_sports1m_k400, r2plus1d_34_flow_k400]
    - [r2plus1d_34_two_stream_k400, r2plus1d_34_rgb_k400]
    - [r2plus1d_34_two_stream_sports1m_k400, r2plus1d_34_rgb_sports1m_k400]
  notes:
    - Following facebookresearch/VMZ, these networks use 32-frame clips. The flow is Farneback's.
    - *frame_rate
    - >-
      Section 4.4 mentions ten clips per video, but VMZ says that this table averages densely sampled center crops
      (c2/tutorials/models.md). We report 100 of a video's about 120 possible clips, and also evaluate `ten_clips`.

r2plus1d_table6:
  paper: R(2+1)D
  number: Table 6
  description: "Fine-tuning on UCF101 and HMDB51, average over three splits"
  columns:
    ucf101: {label: UCF101}
    hmdb51: {label: HMDB51}
  rows:
    - {label: "Two-Stream, ImageNet", reported: {ucf101: 88.0, hmdb51: 59.4}, quoted: Simonyan and Zisserman 2014}
    - {label: "Action Transf., ImageNet", reported: {ucf101: 92.4, hmdb51: 62.0}, quoted: "Wang, Farhadi and Gupta 2016"}
    - {label: "Conv Pooling, Sports-1M", reported: {ucf101: 88.6}, quoted: Ng et al. 2015}
    - {label: "FSTCN, ImageNet", reported: {ucf101: 88.1, hmdb51: 59.1}, quoted: FSTCN (Sun et al. 2015)}
    - label: "Two-Stream Fusion, ImageNet"
      reported: {ucf101: 92.5, hmdb51: 65.4}
      quoted: "Feichtenhofer, Pinz and Zisserman 2016"
    - label: "Spatiotemp. ResNet, ImageNet"
      reported: {ucf101: 93.4, hmdb51: 66.4}
      quoted: "Feichtenhofer, Pinz and Wildes 2016"
    - {label: "Temp. Segm. Net, ImageNet", reported: {ucf101: 94.2, hmdb51: 69.4}, quoted: TSN (Wang et al. 2016)}
    - {label: "P3D, ImageNet+Sports1M", reported: {ucf101: 88.6}, quoted: P3D (Qiu et al. 2017)}
    - label: "I3D-RGB, ImageNet+Kinetics"
      reported: {ucf101: 95.6, hmdb51: 74.8}
      quoted: I3D (Carreira and Zisserman 2017)
    - label: "I3D-Flow, ImageNet+Kinetics"
      reported: {ucf101: 96.7, hmdb51: 77.1}
      quoted: I3D (Carreira and Zisserman 2017)
    - label: "I3D-Two-Stream, ImageNet+Kinetics"
      reported: {ucf101: 98.0, hmdb51: 80.7}
      quoted: I3D (Carreira and Zisserman 2017)
    - label: "R(2+1)D-RGB, Sports1M"
      reported: {ucf101: 93.6, hmdb51: 66.6}
      experiments: {ucf101: r2plus1d_34_rgb_sports1m_ucf101, hmdb51: r2plus1d_34_rgb_sports1m_hmdb51}
    - label: "R(2+1)D-Flow, Sports1M"
      reported: {ucf101: 93.3, hmdb51: 70.1}
      experiments: {ucf101: r2plus1d_34_flow_sports1m_ucf101, hmdb51: r2plus1d_34_flow_sports1m_hmdb51}
    - label: "R(2+1)D-TwoStream, Sports1M"
      reported: {ucf101: 95.0, hmdb51: 72.7}
      experiments: {ucf101: r2plus1d_34_two_stream_sports1m_ucf101, hmdb51: r2plus1d_34_two_stream_sports1m_hmdb51}
    - label: "R(2+1)D-RGB, Kinetics"
      reported: {ucf101: 96.8, hmdb51: 74.5}
      experiments: {ucf101: r2plus1d_34_rgb_k400_ucf101, hmdb51: r2plus1d_34_rgb_k400_hmdb51}
    - label: "R(2+1)D-Flow, Kinetics"
      reported: {ucf101: 95.5, hmdb51: 76.4}
      experiments: {ucf101: r2plus1d_34_flow_k400_ucf101, hmdb51: r2plus1d_34_flow_k400_hmdb51}
    - label: "R(2+1)D-TwoStream, Kinetics"
      reported: {ucf101: 97.3, hmdb51: 78.7}
      experiments: {ucf101: r2plus1d_34_two_stream_k400_ucf101, hmdb51: r2plus1d_34_two_stream_k400_hmdb51}
  compare:
    - [r2plus1d_34_rgb_k400_ucf101, r2plus1d_34_rgb_sports1m_ucf101]
    - [r2plus1d_34_two_stream_k400_ucf101, r2plus1d_34_rgb_k400_ucf101]
    - [r2plus1d_34_rgb_k400_hmdb51, r2plus1d_34_rgb_sports1m_hmdb51]
    - [r2plus1d_34_two_stream_k400_hmdb51, r2plus1d_34_rgb_k400_hmdb51]
  notes:
    - >-
      The paper gives no fine-tuning recipe, so we follow the authors' later release (facebookresearch/VMZ). The rows
      labeled Kinetics start from networks that were trained on Kinetics from scratch.
    - >-
      The paper gives no protocol for these datasets, and VMZ uses dense prediction (c2/tutorials/hmdb51_finetune.md). We
      report 100 center crops per video at its own frame rate, and also evaluate `ten_clips`.
