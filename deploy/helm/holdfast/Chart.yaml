apiVersion: v2
name: holdfast
description: Holdfast's controllers, its agent for Kubernetes, and its admission webhook
type: application
version: 0.1.0
appVersion: 0.1.0
# For the webhook's matchConditions and its preStop sleep.
kubeVersion: ">=1.30.0-0"
