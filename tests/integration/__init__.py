"""The long suites, which run Holdfast together with other programs."""
