"""The runner's minimal RBAC permissions and their namespaces."""

SYSTEM, TASKS = "fl-system-probe", "fl-tasks-probe"
RIGHTS = f"""
apiVersion: v1
kind: Namespace
metadata: {{name: {SYSTEM}}}
---
apiVersion: v1
kind: Namespace
metadata: {{name: {TASKS}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: fl-runner, namespace: {SYSTEM}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: fl-task, namespace: {TASKS}}}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{name: fl-runner, namespace: {TASKS}}}
rules:
  - {{apiGroups: [""], resources: [pods], verbs: [create, get, list, delete]}}
  - {{apiGroups: [""], resources: [secrets], verbs: [create]}}
  - {{apiGroups: [""], resources: [events], verbs: [list]}}
  - {{apiGroups: [""], resources: [serviceaccounts], resourceNames: [fl-task], verbs: [get]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{name: fl-runner, namespace: {TASKS}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: Role, name: fl-runner}}
subjects: [{{kind: ServiceAccount, name: fl-runner, namespace: {SYSTEM}}}]
"""
