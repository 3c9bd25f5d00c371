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
  features: [content.code.copy, navigation.sections, navigation.footer]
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
  - Home: index.md
  - install.md
  - results.md
  - Tutorials: [fit.md, review.md, timelines.md, study.md, serving.md, cluster.md, plugins.md]
  - How-to guides: [labels.md, sheet.md, sharing.md, configuration.md, using.md, reruns.md, snakemake.md, download.md, detection.md, experiments.md]
  - Concepts: [method.md, flow.md, training.md, architecture.md]
  - Reference: [cli.md, runs.md, review-reference.md, timelines-reference.md, cluster-reference.md, keys.md, api.md, measures.md, manifests.md, models.md, tables.md]
