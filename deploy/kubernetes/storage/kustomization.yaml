# A storage node on every machine. It needs the config map ashlar-node; see docs/containers/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ashlar
resources: [node.yaml]
images:
  - { name: ashlar, newName: ashlar, newTag: latest }
