"""The recipes with real databases."""
