#!/usr/bin/env bash
# Prints a Secret for each named pod, with a certificate issued by `plumtree-quic certs`:
#   certificates.sh DIR plumtree-0 plumtree-1 plumtree-2 | kubectl apply -f -
# DIR holds the CA's key and the issued certificates, so anyone who can read it can impersonate any
# node. Existing certificates are reused: to add a pod, add its name and run this again.
# The Secrets include DIR/ca.crl if it exists, so run this after each `certs revoke` too.
set -euo pipefail
directory=${1:?usage: certificates.sh DIR POD...}
shift
(($#)) || { echo "usage: certificates.sh DIR POD..." >&2; exit 2; }
new=()
for pod in "$@"; do
  [[ -e $directory/$pod.crt ]] || new+=("$pod")
done
if ((${#new[@]})); then
  plumtree-quic certs --out "$directory" --trust-domain cluster.local --days 90 "${new[@]}" >&2
fi
for pod in "$@"; do
  cat <<YAML
---
apiVersion: v1
kind: Secret
metadata:
  name: $pod
  labels:
    app.kubernetes.io/name: plumtree
type: Opaque
data:
  tls.crt: $(base64 <"$directory/$pod.crt" | tr -d '\n')
  tls.key: $(base64 <"$directory/$pod.key" | tr -d '\n')
  ca.crt: $(base64 <"$directory/ca.crt" | tr -d '\n')
YAML
  if [[ -e $directory/ca.crl ]]; then
    echo "  ca.crl: $(base64 <"$directory/ca.crl" | tr -d '\n')"
  fi
done
