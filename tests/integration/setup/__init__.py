"""`holdfast setup` and the deployment page on hosts with systemd."""
