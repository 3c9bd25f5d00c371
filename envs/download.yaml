channels:
- conda-forge
dependencies:
- python=3.11
- pip
- pip:
  - PyYAML==6.0.5
  - annotated-types==0.9.0
  - h5py==3.16.0
  - imageio-ffmpeg==0.8.2
  - numpy==2.4.6
  - pyarrow==27.0.0
  - pydantic==2.14.4
  - pydantic_core==2.50.5
  - tqdm==4.70.2
  - typing-inspection==0.4.5
  - typing_extensions==4.16.0
  - urllib3==2.8.1
  - yt-dlp==2026.12.12
