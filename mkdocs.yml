# The documentation site: make docs. docs/site_hooks.py selects the pages and builds the navigation from docs/README.md.
site_name: fedfleet
site_description: Federated learning across Kubernetes edge sites, built on Flower
site_dir: build/site
hooks: [docs/site_hooks.py]
watch: [README.md, ARCHITECTURE.md, examples]

theme:
  name: material
  font: false # no requests to Google Fonts
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}

not_in_nav: |
  /ARCHITECTURE.md
  /benchmarks/
  /docs/design/
  /examples/*/

use_directory_urls: false # so that the pages also open from the file system

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            filters: ["!^_", "!^(view|view_result|reserve|allocate|adopt|adopt_result|branch)$"]  # of SiteState
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 3
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
