"""The manual's promises on processes, containers and Pods."""
