"""The driver, the agents, the operator and the Helm chart on real Kubernetes clusters."""
