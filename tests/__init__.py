"""The Python tests. `python3 -m tests` lists the suites and runs them."""
