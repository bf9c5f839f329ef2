# Built by Zensical, which reads MkDocs configuration: `make docs`.
site_name: moe_fragment
site_description: Train mixture-of-experts transformers across fragmented GPU clusters
site_dir: site
use_directory_urls: false
exclude_docs: |
  *.py
  __pycache__/

theme:
  font: false # web fonts would need the internet
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
extra_css: [style.css]

validation:
  links: {not_found: warn, anchors: warn}

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # reads the source without importing torch
            docstring_options: {warn_missing_types: false, warn_unknown_params: false}
            docstring_section_style: list
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Tutorials:
      - tutorials/first-run.md
      - tutorials/fine-tuning.md
      - tutorials/life-cycle.md
      - tutorials/own-loop.md
      - tutorials/pretraining.md
  - How-to guides:
      - how-to/init.md
      - how-to/new-model.md
      - how-to/data.md
      - how-to/qlora.md
      - how-to/dpo.md
      - how-to/best-checkpoint.md
      - how-to/stages.md
      - how-to/custom-loss.md
      - how-to/trainer.md
      - how-to/fsdp.md
      - how-to/generate.md
      - how-to/export.md
      - how-to/serve.md
      - how-to/launch.md
      - how-to/skypilot.md
      - how-to/kubernetes.md
      - how-to/networks.md
      - how-to/security.md
      - how-to/failures.md
      - how-to/long-runs.md
      - how-to/remote-storage.md
      - how-to/change-clusters.md
      - how-to/plan.md
      - how-to/reduce-traffic.md
      - how-to/parallelism.md
      - how-to/speed.md
      - how-to/monitor.md
      - how-to/diagnose.md
  - Concepts:
      - concepts/architecture.md
      - concepts/dispatch.md
      - concepts/replicas.md
      - concepts/sync.md
      - concepts/fault-tolerance.md
      - concepts/security.md
      - Planner:
          - concepts/planner/search.md
          - concepts/planner/simulator.md
          - concepts/planner/cost-model.md
          - concepts/planner/examples.md
      - glossary.md
  - Reference:
      - reference/public-api.md
      - reference/generated/api.md
      - reference/training-loop.md
      - reference/trainer.md
      - reference/init.md
      - reference/models.md
      - reference/kernels.md
      - reference/recovery.md
      - reference/diagnosis.md
      - reference/planner.md
      - reference/data-formats.md
      - reference/corpora.md
      - reference/weight-formats.md
      - reference/export.md
      - reference/jobs.md
      - reference/generated/exports.md
      - reference/generated/cost-model.md
      - reference/generated/cli.md
      - reference/generated/recipe.md
      - reference/generated/compatibility.md
      - reference/generated/published-models.md
      - reference/generated/families.md
      - reference/generated/fleets.md
      - reference/configuration.md
      - reference/topology.md
      - reference/run-directory.md
  - Benchmarks:
      - benchmarks/index.md
      - benchmarks/task.md
      - benchmarks/sites.md
      - benchmarks/architecture.md
      - benchmarks/training.md
      - benchmarks/gpu.md
      - benchmarks/dispatch.md
      - benchmarks/replicas.md
      - benchmarks/sync.md
      - benchmarks/fault-tolerance.md
      - benchmarks/network.md
      - benchmarks/planner.md
