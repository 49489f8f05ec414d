# The manual as a website. `bin/docs` adds the Python reference and the paths of this checkout.
site_name: zcluster
site_description: A whole distributed system on one machine, with a replicated store, balanced tasks, durable jobs and streams
nav: # in the order of docs/README.md
  - Start: README.md
  - Contents: docs/README.md
  - Start here:
      - docs/install.md
      - docs/cluster.md
      - docs/tutorial.md
      - docs/from-celery.md
      - docs/troubleshooting.md
      - docs/limits.md
      - docs/upgrading.md
  - Background jobs:
      - docs/jobs.md
      - docs/job-controls.md
      - docs/job-runners.md
      - docs/job-monitoring.md
  - Applications:
      - docs/deploying.md
      - docs/services.md
      - docs/web.md
      - docs/gateway.md
  - Shared data:
      - docs/store.md
      - docs/coordination.md
      - docs/streams.md
      - docs/consumer-groups.md
      - docs/objects.md
  - Parallel computing:
      - docs/tasks.md
      - docs/pipelines.md
      - docs/actors.md
      - docs/map-reduce.md
      - docs/hadoop-streaming.md
  - Running a cluster:
      - docs/command-line.md
      - docs/operations.md
      - docs/archive.md
      - docs/moving.md
      - docs/postgresql.md
      - docs/tracing.md
      - docs/sharing.md
      - docs/adapters.md
  - Testing and measuring:
      - docs/testing.md
      - docs/faults.md
      - docs/messages.md
      - docs/checking.md
      - docs/benchmarking.md
  - Reference:
      - docs/reference/python.md
      - docs/reference/settings.md
      - docs/reference/json.md
      - docs/reference/status.md
      - docs/reference/events.md
      - docs/reference/metrics.md
      - docs/reference/performance.md
      - examples/README.md
      - docs/reference/glossary.md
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
  - Edge cases:
      - docs/reference/jobs.md
      - docs/reference/workflows.md
      - docs/reference/job-runners.md
      - docs/reference/services.md
      - docs/reference/web.md
      - docs/reference/gateway.md
      - docs/reference/store.md
      - docs/reference/streams.md
      - docs/reference/tasks.md
      - docs/reference/task-state.md
      - docs/reference/map-reduce.md
      - docs/reference/hadoop-streaming.md
      - docs/reference/operations.md
      - docs/reference/platforms.md
      - docs/reference/tracing.md
      - docs/reference/postgresql.md
      - docs/reference/adapters.md
      - docs/reference/etcd-and-nats.md
      - docs/reference/testing.md
      - docs/reference/faults.md
      - docs/reference/benchmarking.md
      - docs/reference/your-process.md
  - Internals:
      - docs/internals/architecture.md
      - docs/internals/extending.md
      - docs/internals/paxos.md
      - docs/internals/simulator.md
      - docs/internals/decisions.md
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
