apiVersion: v2
name: keystead
description: A cluster of Keystead, a secrets vault with the API of HashiCorp Vault
type: application
version: 0.2.0-dev
appVersion: 0.2.0-dev
# The preStop hook of the pods needs it.
kubeVersion: ">=1.30.0-0"
