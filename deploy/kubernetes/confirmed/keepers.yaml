# A rolling update of a Parallel StatefulSet can stop one keeper while another is down, which leaves
# too few to confirm jobs. Restart the keepers yourself after a change (see deploy/README.md).
#
# The API server rejects OnDelete for an existing StatefulSet unless rollingUpdate is null. This is
# a JSON patch, because Kustomize would remove the null from a strategic merge patch.
- op: add
  path: /spec/updateStrategy
  value:
    type: OnDelete
    rollingUpdate: null
