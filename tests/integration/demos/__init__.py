"""The examples that no other suite runs."""
