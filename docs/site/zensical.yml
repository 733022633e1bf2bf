# The settings of the site generator. __main__.py appends the navigation.
site_name: lastgood
site_url: !ENV [SITE_URL, ""] # The page for status 404 needs it if the site is not at the root of its host.
docs_dir: pages
site_dir: site
use_directory_urls: false
extra_css: [style.css]
validation:
  invalid_links: true
  invalid_link_anchors: true
theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
# Only syntax that GitHub also renders is enabled.
markdown_extensions:
  - tables
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.tasklist
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
