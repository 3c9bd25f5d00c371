# yaml-language-server: $schema=../schemas/config.json
protocols:
  ten_clips: {num_clips: 10, num_crops: 1}
  # R(2+1)D, Figure 5 b): the same network, evaluated on more and more clips of each video. Sports-1M takes 100.
  one_clip: {num_clips: 1, num_crops: 1}
  five_clips: {num_clips: 5, num_crops: 1}
  twelve_clips: {num_clips: 12, num_crops: 1}
  twenty_clips: {num_clips: 20, num_crops: 1}
  fifty_clips: {num_clips: 50, num_crops: 1}
  hundred_clips: {num_clips: 100, num_crops: 1}
  # R(2+1)D, Table 3: trained on 8 frames, evaluated on 32.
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
  # Something-something's test list, whose labels are not public (S3D-G, Table 3): predicted, not evaluated.
  all_frames_64_unlabeled: {num_clips: all_frames, min_frames: 64, max_frames: 64, subset: unlabeled, export: something}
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
  # AVA evaluates 60 of its 80 actions: those of the 2018 challenge's label map. By its own rules, and by those of PySlowFast,
  # by which SlowFast and MoDist are evaluated.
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
