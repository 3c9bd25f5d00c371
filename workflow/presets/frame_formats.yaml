# yaml-language-server: $schema=../schemas/config.json
frame_formats:
  # 25 fps and a short side of 256: the preprocessing of the I3D authors' released graph.
  short256_25fps: {short_side: 256, fps: 25.0, jpeg_quality: 75}
  # S3D-G and D3D resize every frame to 256 × 256 (S3D-G, section 3.2). Storing frames at that size saves the data
  # loader from resizing them.
  square256_25fps: {short_side: 256, square: true, fps: 25.0, jpeg_quality: 75}
  short256_native: {short_side: 256, jpeg_quality: 75}
  # For AVA, training rescales the short side to between 256 and 320 pixels.
  short320_30fps: {short_side: 320, fps: 30.0, jpeg_quality: 75}
  # The models of R(2+1)D's Tables 2 and 5 were trained on Kinetics at 15 fps, as its first author states in
  # facebookresearch/VMZ#55. The 30 fps of VMZ's tutorial came with a later paper. UCF101 and HMDB51 keep their own rates.
  short128_15fps: {short_side: 128, fps: 15.0, jpeg_quality: 75}
  short128_native: {short_side: 128, jpeg_quality: 75}
  short96_native: {short_side: 96, jpeg_quality: 90}
  short64_native: {short_side: 64, jpeg_quality: 90}
  short48_native: {short_side: 48, jpeg_quality: 90}
  short48_8fps: {short_side: 48, fps: 8.0, jpeg_quality: 90}
  short96_best: {short_side: 96, jpeg_quality: 100}
  # The presets of distill_NAME. torchvision trained its Kinetics weights on 16 frames at 15 fps.
  distill_gpu: {short_side: 128, fps: 15.0, decimate: true, jpeg_quality: 75}
  distill_gpu_256: {short_side: 256, fps: 15.0, decimate: true, jpeg_quality: 75}
  distill_small: {short_side: 64, fps: 30.0, decimate: true, jpeg_quality: 90, normalize_contrast: true}
  distill_small_256: {short_side: 256, fps: 30.0, decimate: true, jpeg_quality: 75}
