# A rolling update of a Parallel StatefulSet can stop one keeper while another is down, which leaves
# too few to confirm jobs. Restart the keepers yourself after a change (see deploy/README.md).
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
spec:
  updateStrategy:
    type: OnDelete
