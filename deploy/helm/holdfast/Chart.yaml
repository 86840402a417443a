apiVersion: v2
name: holdfast
description: Holdfast's controllers, and its agents, admission webhook and operator for Kubernetes
type: application
version: 0.1.0
appVersion: 0.1.0
# For the webhook's matchConditions and its preStop sleep.
kubeVersion: ">=1.30.0-0"
