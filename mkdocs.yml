# The manual as a website. `bin/docs` adds the Python reference and the paths of this checkout.
site_name: zcluster
site_description: A whole distributed system on one machine, with a replicated store, balanced tasks, durable jobs and streams
nav: # in the order of docs/README.md
  - Start: README.md
  - Contents: docs/README.md
  - The system:
      - docs/cluster.md
      - docs/tasks.md
      - docs/task-state.md
      - docs/store.md
      - docs/messages.md
      - docs/benchmarking.md
      - docs/testing.md
      - docs/staging.md
  - Built on it:
      - docs/jobs.md
      - docs/workflows.md
      - docs/streams.md
      - docs/actors-and-services.md
      - docs/map-reduce.md
      - docs/deploying.md
      - docs/frameworks.md
      - docs/gateway.md
  - Running it:
      - docs/operations.md
      - docs/backup.md
      - docs/monitoring.md
      - docs/several-hosts.md
  - Help:
      - docs/install.md
      - docs/tutorial.md
      - examples/README.md
      - docs/troubleshooting.md
      - docs/limits.md
      - docs/upgrading.md
      - CHANGELOG.md
      - docs/glossary.md
  - Reference:
      - docs/reference/performance.md
      - docs/reference/python.md
      - docs/reference/settings.md
      - docs/reference/json.md
      - docs/reference/status.md
      - docs/reference/events.md
      - docs/reference/metrics.md
      - Python docstrings: # written by bin/docs from docs/reference/python.md
          - reference/clusters-and-clients.md
          - reference/store.md
          - reference/coordination.md
          - reference/streams.md
          - reference/jobs.md
          - reference/applications.md
          - reference/tasks-and-actors.md
          - reference/testing.md
          - reference/errors.md
  - Internals:
      - docs/internals/architecture.md
      - zcluster/README.md
      - docs/internals/consensus.md
      - docs/internals/decisions.md
      - docs/internals/extending.md
      - benchmarks/README.md
      - CONTRIBUTING.md
theme:
  name: material
  font: false # nothing is fetched from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Light }
extra_css: [wide.css] # by bin/docs
markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.superfences
  - pymdownx.highlight
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as in the repository
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [../../bin/docs_doctests.py] # from build/docs
            docstring_style: google
            docstring_options: { warnings: false } # only links are checked
            heading_level: 2
            inherited_members: true
            line_length: 100
            merge_init_into_class: true
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            filters: ["!^_"]
validation:
  links:
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn
