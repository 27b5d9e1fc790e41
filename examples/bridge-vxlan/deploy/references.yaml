# Tells kustomize where the FlowSchema names the ServiceAccount, so that it follows a new name or namespace.
nameReference:
  - kind: ServiceAccount
    fieldSpecs:
      - {kind: FlowSchema, path: spec/rules/subjects/serviceAccount}
