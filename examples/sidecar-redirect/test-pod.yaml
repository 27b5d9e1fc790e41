# "make deploy" applies this patch to its test pod, so that the plugin selects it.
spec:
  containers:
    - name: proxy
      image: INSTALLER_IMAGE
      securityContext: {runAsUser: 1337, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
