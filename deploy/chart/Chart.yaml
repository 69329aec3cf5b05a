apiVersion: v2
name: quotum
description: An LLM proxy that enforces token limits across all its pods, without Redis or a database
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.21.0-0"
