# The CSI driver. It needs the secret ashlar-csi; see docs/containers/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ashlar
resources: [driver.yaml, rbac.yaml, controller.yaml, node.yaml]
images:
  - { name: ashlar, newName: ashlar, newTag: latest }
