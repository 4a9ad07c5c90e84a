# Lets a Job replace its pods on a host that has died. Apply it once per namespace:
#
#   kubectl apply -f dead_hosts.yaml
#
# A Job with a podFailurePolicy replaces a pod only in the phase Failed, and a dead host never
# reports that. This marks a pod as Failed once it has outlasted its grace period by 30 s.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ftrain-dead-hosts
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ftrain-dead-hosts
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ftrain-dead-hosts
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ftrain-dead-hosts}
subjects:
  - {kind: ServiceAccount, name: ftrain-dead-hosts}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ftrain-dead-hosts
spec:
  selector:
    matchLabels: {app: ftrain-dead-hosts}
  template:
    metadata:
      labels: {app: ftrain-dead-hosts}
    spec:
      serviceAccountName: ftrain-dead-hosts
      securityContext: # with the container's, for the "restricted" Pod Security Standard
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile: {type: RuntimeDefault}
      tolerations: # this pod may be on the dead host too
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
      containers:
        - name: watch
          image: python:3.15-slim
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          command: [python, -u, -c]
          args:
            - |
              import json, ssl, time
              from datetime import datetime
              from pathlib import Path
              from urllib.error import HTTPError
              from urllib.request import Request, urlopen

              account = Path("/var/run/secrets/kubernetes.io/serviceaccount")
              tls = ssl.create_default_context(cafile=account / "ca.crt")
              namespace = (account / "namespace").read_text()
              pods = f"https://kubernetes.default.svc/api/v1/namespaces/{namespace}/pods"

              def call(method, path, body=None):
                  headers = {"Authorization": "Bearer " + (account / "token").read_text()}
                  headers["Content-Type"] = "application/merge-patch+json"
                  request = Request(pods + path, body, headers, method=method)
                  with urlopen(request, timeout=30, context=tls) as answer:
                      return json.load(answer)

              while True:
                  try:
                      for pod in call("GET", "?labelSelector=ftrain-node")["items"]:
                          name = pod["metadata"]["name"]
                          due = pod["metadata"].get("deletionTimestamp")  # the grace period's end
                          late = due and time.time() > datetime.fromisoformat(due).timestamp() + 30
                          if late and pod["status"]["phase"] not in ("Failed", "Succeeded"):
                              call("PATCH", f"/{name}/status", b'{"status": {"phase": "Failed"}}')
                              print("marked as Failed:", name)
                  except OSError as error:
                      print("trying again:", error)
                      if isinstance(error, HTTPError):
                          error.close()
                  time.sleep(20)
