"""The commands and examples of the manual."""
