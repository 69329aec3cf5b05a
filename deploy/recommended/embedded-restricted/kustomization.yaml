# ../embedded for pods that a NetworkPolicy of your own restricts. It adds a policy that allows only gossip.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../embedded
  - networkpolicy.yaml
