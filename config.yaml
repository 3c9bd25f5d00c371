# yaml-language-server: $schema=workflow/schemas/config.json
# docs/configuration.md explains every key; an unknown key is an error.
# Keep your own paths in a file of your own, which replaces single values of this one:
#   snakemake --cores all distill_k400 --configfile my.yaml

# Every artifact lies below this folder.
output: output

hardware:
  device: auto          # auto | cpu | cuda
  num_threads: 1        # of a training on the CPU; fixed, because the order of float sums depends on it

# What the targets `evaluate` and `report` cover: names of experiments and of targets.
select: [demo]

# 1 trains as long as the recipes say; 0.01 shrinks every recipe to a hundredth, to try a setting out.
debug_scale: 1.0

datasets:
  # Classes that only motion tells apart, made by `generate`. A mirrored clip belongs to another class.
  generated:
    format: generated
    generated: {family: directions, num_train: 480, num_validation: 160, num_frames: 16, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # The same, 40 frames long, for pre-training without labels: two clips of 15 frames from the same video share how the
  # object moves, and little else.
  generated_long:
    format: generated
    generated: {family: motions, num_train: 480, num_validation: 160, num_frames: 40, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
  # Other classes and textures: the demo fine-tunes on it, as the papers do on UCF101.
  generated_transfer:
    format: generated
    generated: {family: trajectories, num_train: 60, num_validation: 40, num_frames: 16, short_side: 64, seed: 2}
    horizontal_flip: forbidden
    num_shards: 2

  # Films with two or three objects, each with a motion and a box of its own: for action detection.
  generated_boxes:
    format: generated
    generated: {family: motions, num_objects: 3, num_train: 240, num_validation: 60, num_frames: 24, short_side: 96, seed: 3}
    horizontal_flip: forbidden
    num_shards: 2

  # Your copies. `annotations` are the official lists; `videos` are folders with the files ({id}_{start:06d}_{end:06d}.mp4),
  # flat or in a folder per class. Without `num_shards` the number of jobs follows the number of listed videos.
  kinetics400:
    format: kinetics
    annotations: {train: null, validation: null}
    videos: []
    # The frames stage decodes every video anyway, and damage that only decoding finds is rejected and counted there. With
    # `decode` the manifest knows it beforehand, for 42 % more work on the videos. All published datasets have this.
    probe: headers
    max_failed_fraction: 0.1
  # Parts of Kinetics-400. They take its lists, its videos, and the frames and motion that are extracted from the whole;
  # `own_shards: true` extracts those of the part alone.
  # MoDist's ablations: 60,000 of the training videos.
  kinetics400_mini:
    subset_of: kinetics400
    filter: {total: {train: 60000}}
  # The validation list alone, to judge networks that others have trained.
  kinetics400_validation:
    subset_of: kinetics400
    own_shards: true
    filter: {total: {train: 0}}
  kinetics600:
    format: kinetics
    annotations: {train: null, validation: null}
    videos: []
    probe: headers
    max_failed_fraction: 0.1
  # The videos of Kinetics-400 that were available in October 2018, on which D3D's authors trained and evaluated (section
  # 5.1). Their list is at jonathancstroud.com/d3d (footnote 1); docs/manifests.md says how to give it.
  kinetics400_october2018:
    subset_of: kinetics400
    filter: {ids: kinetics400_october2018.txt}
  # S3D-G's reduced set (section 3.1): the 200 classes with most training videos of Kinetics-400's lists, of each 400
  # training and 25 validation videos, drawn at random. With the authors' own draw: filter.ids (docs/manifests.md).
  mini_kinetics200:
    subset_of: kinetics400
    filter: {largest_classes: 200, per_class: {train: 400, validation: 25}}
  something_v1:
    format: something_v1
    annotations: {train: null, validation: null}
    videos: []
    probe: headers
    horizontal_flip: by_label
    # The ten action groups of Goyal et al. 2017, as S3D-G names them (section 4.5, footnote 6). Neither S3D-G nor the data
    # set's files say which classes they hold; here a class belongs to the group whose verb its name begins with.
    class_groups: &action_groups
      Dropping: [Dropping *]
      From right to left: [Moving * from right to left, Pulling * from right to left, Pushing * from right to left]
      From left to right: [Moving * from left to right, Pulling * from left to right, Pushing * from left to right]
      Picking: [Picking *]
      Putting: [Putting *]
      Poking: [Poking *]
      Tearing: [Tearing *]
      Pouring: [Pouring *]
      Holding: [Holding *]
      Showing: [Showing *]
    num_shards: 128
  sports1m:
    format: sports1m
    annotations: {train: null, validation: null}
    videos: []
    probe: headers   # decoding 100,000 hours of video once more would cost as much as extracting their frames
    max_failed_fraction: 0.1
    num_shards: 1024
  ucf101:
    format: ucf101
    annotations: {splits: null}
    videos: []
    probe: headers
    num_splits: 3
  hmdb51:
    format: hmdb51
    annotations: {splits: null}
    videos: []
    probe: headers
    num_splits: 3

  something_v2:
    format: something_v2
    annotations: {train: null, validation: null}
    videos: []
    probe: headers
    horizontal_flip: by_label
    class_groups: *action_groups

  # For action detection (docs/detection.md). The papers judge on AVA v2.1; a job is a part of the 299 films.
  ava:
    format: ava
    annotations: {train: null, validation: null, actions: null, excluded_train: null, excluded_validation: null}
    videos: []
    probe: headers
    num_shards: 64
  jhmdb:
    format: jhmdb
    annotations: {boxes: null}
    videos: []
    probe: headers
    num_splits: 3
  ucf101_24:
    format: ucf101_24
    annotations: {boxes: null}
    videos: []
    probe: headers

  # Real clips on which docs/claim.md tests the papers' claim: ten gestures that a finger draws. The list says who recorded
  # which, as far as one sees it; a recorder is never in two folds.
  egogestar:
    format: table
    annotations: {all: workflow/lists/egogestar.csv}
    videos: []
    horizontal_flip: forbidden
    num_splits: 4
    num_shards: 2

frame_formats:
  # 25 fps and a short side of 256: the preprocessing of the I3D authors' released graph.
  short256_25fps: {short_side: 256, fps: 25.0, jpeg_quality: 75}
  short256_native: {short_side: 256, jpeg_quality: 75}
  # AVA: clips are drawn from short sides of 256 to 320 pixels.
  short320_30fps: {short_side: 320, fps: 30.0, jpeg_quality: 75}
  # R(2+1)D on Kinetics: its authors bring the videos to this rate (facebookresearch/VMZ, c2/tutorials/kinetics_train.md).
  short128_30fps: {short_side: 128, fps: 30.0, jpeg_quality: 75}
  short128_native: {short_side: 128, jpeg_quality: 75}
  short90_native: {short_side: 90}
  short96_native: {short_side: 96, jpeg_quality: 90}
  short64_native: {short_side: 64, jpeg_quality: 90}
  short64_8fps: {short_side: 64, fps: 8.0, jpeg_quality: 90}
  short48_native: {short_side: 48, jpeg_quality: 90}
  short48_8fps: {short_side: 48, fps: 8.0, jpeg_quality: 90}

motions:
  # OpenCV's DualTVL1 defaults, clipped to ±20 px: what I3D, S3D-G and D3D feed their temporal streams.
  tvl1: {method: tvl1, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # R(2+1)D's temporal stream.
  farneback: {method: farneback, frame_offset: 1, bound: 20.0, jpeg_quality: 95}
  # For videos of 64 px that move little. A bound of 8 px keeps 8 bits precise; a fifth of the work has the same error
  # against the generated videos' true flow (docs/flow.md).
  tvl1_small:
    method: tvl1
    frame_offset: 1
    bound: 8.0
    jpeg_quality: 95
    parameters: {num_scales: 4, num_warps: 3, iterations: 20}
  # People in frames of 48 px move by a fraction of a pixel a frame, which 8 bits over ±8 px hardly hold (docs/claim_trainings.md).
  tvl1_small_gap3:
    method: tvl1
    frame_offset: 3
    bound: 2.0
    jpeg_quality: 95
    parameters: {num_scales: 4, num_warps: 3, iterations: 20}
  # MoDist's motion: Sobel edges of RAFT's flow to five frames back, clamped to 10; and what it compares them with. Only its
  # pre-training reads them.
  flow_edges:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: raft}
    training_videos_only: true
  raft_back5: {method: raft, frame_offset: -5, bound: 60.0, jpeg_quality: 95, training_videos_only: true}
  frame_difference: {method: frame_difference, frame_offset: -1, bound: 255.0, jpeg_quality: 95, training_videos_only: true}
  # The same edges from TV-L1, which needs no weights, for videos of 64 px (demo_modist): a third of the work of its defaults, and
  # as near to the edges of the true flow.
  flow_edges_small:
    method: flow_edges
    frame_offset: -5
    bound: 10.0
    jpeg_quality: 95
    parameters: {source: tvl1, source_parameters: {num_warps: 3, iterations: 20}}

# Where a detector looks for actions, if not in the annotated boxes; a protocol names one of them.
proposals:
  persons: {source: torchvision}          # Faster R-CNN, trained on COCO
  jittered: {source: jittered, shift: 0.1}

protocols:
  ten_clips: {num_clips: 10, num_crops: 1}
  # R(2+1)D, Figure 5 b): the same network, judged on more and more clips of each video. Sports-1M takes 100.
  one_clip: {num_clips: 1, num_crops: 1}
  five_clips: {num_clips: 5, num_crops: 1}
  twelve_clips: {num_clips: 12, num_crops: 1}
  twenty_clips: {num_clips: 20, num_crops: 1}
  fifty_clips: {num_clips: 50, num_crops: 1}
  hundred_clips: {num_clips: 100, num_crops: 1}
  # R(2+1)D, Table 3: trained on 8 frames, judged on 32.
  ten_clips_32f: {num_clips: 10, num_crops: 1, num_frames: 32}
  # S3D-G, D3D: one forward pass over all frames of the video.
  all_frames: {num_clips: all_frames, num_crops: 1}
  # Arrow of time (S3D-G, Table 1).
  all_frames_reversed: {num_clips: all_frames, num_crops: 1, reverse: true}
  # S3D-G, section 3.3: evaluation pads a video to 250 frames (Mini-Kinetics) or to 64 (Something-something). With what is
  # not printed: here with the video again; `pad_mode: clamp` (the last frame) and `pad` (zeros) are the alternatives.
  all_frames_250: {num_clips: all_frames, min_frames: 250}
  all_frames_250_reversed: {num_clips: all_frames, min_frames: 250, reverse: true}
  all_frames_64: {num_clips: all_frames, min_frames: 64, max_frames: 64}
  all_frames_64_reversed: {num_clips: all_frames, min_frames: 64, max_frames: 64, reverse: true}
  # Something-something's test list, whose labels are not public (S3D-G, Table 3): predicted, not judged.
  all_frames_64_unlabeled: {num_clips: all_frames, min_frames: 64, max_frames: 64, subset: unlabeled}
  # PySlowFast, MoDist: 10 clips × 3 crops of 256.
  thirty_views: {num_clips: 10, num_crops: 3, crop: 256}
  # PySlowFast's Something-Something v2 (configs/SSv2/SLOWFAST_16x8_R50.yaml, TEST): one view, one center crop of 256.
  one_view_256: {num_clips: 1, num_crops: 1, crop: 256}
  # The same for networks trained on 128².
  thirty_views_128: {num_clips: 10, num_crops: 3, crop: 128}
  two_clips: {num_clips: 2, num_crops: 1}
  # Action detection: all keyframes, in the annotated boxes, or in those that the network finds itself.
  keyframes: {num_clips: all_frames}
  # The boxes of a person detector (docs/detection.md).
  person_boxes: {num_clips: all_frames, proposals: persons, min_score: 0.8}
  # AVA judges 60 of its 80 actions: those of the 2018 challenge's label map. By its own rules, and by those of PySlowFast,
  # by which SlowFast and MoDist are judged.
  ava_boxes: &ava_boxes
    num_clips: all_frames
    proposals: persons
    min_score: 0.8
    evaluator: ava
    eval_classes: [
      "bend/bow (at the waist)", "crouch/kneel", "dance", "fall down", "get up", "jump/leap", "lie/sleep",
      "martial art", "run/jog", "sit", "stand", "swim", "walk", "answer phone", "carry/hold (an object)",
      "climb (e.g., a mountain)", "close (e.g., a door, a box)", "cut", "dress/put on clothing", "drink",
      "drive (e.g., a car, a truck)", "eat", "enter", "hit (an object)", "lift/pick up", "listen (e.g., to music)",
      "open (e.g., a window, a car door)", "play musical instrument", "point to (an object)", "pull (an object)",
      "push (an object)", "put down", "read", "ride (e.g., a bike, a car, a horse)", "sail boat", "shoot", "smoke",
      "take a photo", "text on/look at a cellphone", "throw", "touch (an object)", "turn (e.g., a screwdriver)",
      "watch (e.g., TV)", "work on a computer", "write", "fight/hit (a person)",
      "give/serve (an object) to (a person)", "grab (a person)", "hand clap", "hand shake", "hand wave",
      "hug (a person)", "kiss (a person)", "lift (a person)", "listen to (a person)", "push (another person)",
      "sing to (e.g., self, a person, a group)", "take (an object) from (a person)",
      "talk to (e.g., self, a person, a group)", "watch (a person)"
    ]
  # A network that finds its own boxes.
  ava_own_boxes:
    <<: *ava_boxes
    proposals: null
    min_score: 0.0
  ava_boxes_slowfast:
    <<: *ava_boxes
    min_score: 0.9   # DETECTION_SCORE_THRESH of its Slow network, whose schedule MoDist has
    evaluator: pyslowfast
