# Tells kustomize where objects name each other, so that they follow a new name or namespace.
nameReference:
  - kind: ServiceAccount
    fieldSpecs:
      - {kind: FlowSchema, path: spec/rules/subjects/serviceAccount}
  - kind: ValidatingAdmissionPolicy # older versions of kustomize lack this one, and the policy would apply to nobody
    fieldSpecs:
      - {kind: ValidatingAdmissionPolicyBinding, path: spec/policyName}
