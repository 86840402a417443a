"""What the releases stored and promised, checked against the current build."""
