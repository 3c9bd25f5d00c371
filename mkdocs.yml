site_name: flowdistill
site_description: Motion-distilled action recognition, from raw video
strict: true
hooks: [docs/generate.py]
exclude_docs: |
  generate.py
  __pycache__/
validation:
  anchors: warn
  omitted_files: warn
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.tabs, navigation.sections, navigation.footer]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark mode}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light mode}}
extra_css: [site.css]
markdown_extensions:
  - pymdownx.superfences
  - toc: {permalink: true}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            members_order: source
            docstring_section_style: list
nav:
  - Home: [Overview: index.md, install.md, results.md, negative-results.md, method.md, architecture.md]
  - The workflow:
      - Tutorials: [demo.md, distill.md, reproduce.md, cluster.md, plugins.md]
      - How-to guides: [configuration.md, download.md, flow.md, own-loop.md, snakemake.md, reruns.md, experiments.md, detection.md]
      - Reference: [manifests.md, models.md, model-options.md, training.md, cluster-reference.md, keys.md, tables.md]
  - Your own videos:
      - Tutorials: [fit.md, timelines.md]
      - How-to guides: [labels.md, runs.md, sharing.md]
      - Reference: [timelines-reference.md, fit-results.md]
  - Inference and API: [serving.md, using.md, cli.md, api.md]
