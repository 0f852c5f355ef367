"""What a node's features share: its state, directory, callbacks and reloading. Start at state.py.

A running node loads renewed certificates, CRLs and policies without a restart, and keeps the
previous ones if the new files are invalid. Each restart gets a higher epoch, and a state directory
serves one cluster. An error in a callback or a background task does not stop the node. Files
without a directory are in this package.

Invariant                                       File                         Enforced by
----------------------------------------------  ---------------------------  --------------------
Certificates and policies are reloaded
  Changed files are noticed without a signal    reload.py                    poll
  Invalid credentials are never loaded          security/pki/credentials.py  poll
  The driver switches to the new certificate    reload.py                    _apply_credentials
  An invalid policy leaves the previous one     reload.py                    _apply_policy
  No private topic becomes public in a reload   reload.py                    _keep_topics_private
  Expiry is reported in advance                 expiry.py                    poll
The state directory survives restarts
  Sibling instances get separate directories    state_dir.py                 acquire
  The epoch grows even if the clock steps back  state_dir.py                 begin_epoch
  A crash never leaves a half-written file      state_dir.py                 write_atomically
  Another cluster's data is refused             state_dir_cluster.py         check_cluster
  A directory that others can write is logged   state_dir_permissions.py     warn_if_writable
Errors are contained
  Calls on a closed node raise `NodeClosed`     state.py                     driver
  A faulty delegate is rejected at once         callbacks.py                 _check_delegate
  A callback's exception is logged, not raised  callbacks.py                 call
  A `validate` that raises rejects the message  callbacks.py                 accepts
  An exception's text never reaches a caller    replies.py                   encode_failure
  A background task that crashes is restarted   supervisor.py                _on_done

The other files:

- feature.py is the interface through which the node starts, ticks, checks and closes a feature.
- instance.py reserves a port and a state directory for each process that shares a certificate.
- metadata.py publishes the data of `Node.describe` and the handler names, at a limited rate.
- tracing.py creates the spans of deliveries, and the exporter of a standalone node.

node/lifecycle.py builds these components, and polls for changed files.
"""
