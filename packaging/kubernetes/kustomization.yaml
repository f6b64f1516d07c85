apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: plinth
resources: [controller.yaml, node.yaml, storage-class.yaml]
images:
  # Set this to where you have pushed the image.
  - {name: plinth-csi, newName: registry.example.com/plinth-csi, newTag: 0.5.0}
