apiVersion: v2
name: plinth-csi
description: The CSI driver for Plinth's storage pools
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
