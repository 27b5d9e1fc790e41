{{- if .Values.uninstall }}
{{- /* The command uninstall needs the flags of the agent that name things on the node. */}}
{{- $args := list }}
{{- with .Values.flannel }}
{{- $args = append $args (print "-flannel=" .) }}
{{- end }}
{{- with .Values.vni }}
{{- $args = append $args (printf "-vni=%d" (int .)) }}
{{- end }}
{{- range .Values.extraArgs }}
{{- if regexMatch "^--?(bridge|cache-file|conflist|data-dir|device|network|socket|status-file|vni|wireguard-device|wireguard-key-file)=" . }}
{{- $args = append $args . }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cnikit-uninstall
  namespace: {{ include "cnikit.text" .Release.Namespace }}
  labels:
    app.kubernetes.io/name: cnikit-uninstall
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: cnikit-uninstall
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cnikit-uninstall
    spec:
      automountServiceAccountToken: false
      {{- include "cnikit.pod" . | nindent 6 }}
      initContainers: # repeated until it succeeds
        - name: uninstall
          {{- include "cnikit.image" . | nindent 10 }}
          # Add the agent's changed flags (-vni, -device, -network, -bridge, -conflist), and
          # -bridge= if another plugin made the bridge. The log says what was removed, or why
          # it failed.
          command: [/bin/cnikit-agent, uninstall]
          {{- with $args }}
          args:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          resources:
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
              add:
                - NET_ADMIN # to delete interfaces and routes
                - DAC_OVERRIDE # directories may belong to the user that unpacked plugins there
            seLinuxOptions:
              type: spc_t
          volumeMounts:
            - name: plugins
              mountPath: /opt/cni/bin
            - name: conflists
              mountPath: /etc/cni/net.d
            - name: state
              mountPath: /run/cnikit
            - name: leases
              mountPath: /var/lib/cni/networks
            - name: keys
              mountPath: /var/lib/cnikit
            - name: filesystems
              mountPath: /host/sys/fs
              readOnly: true # it does not apply to the bpffs below
            {{- if .Values.flannel }}
            - {name: flannel-pods, mountPath: /var/lib/cni/flannel}
            - {name: flannel-subnet, mountPath: /run/flannel}
            {{- end }}
      containers:
        - name: done
          {{- include "cnikit.image" . | nindent 10 }}
          command: [/bin/cnikit-agent, wait]
          resources:
            requests:
              cpu: 1m
              memory: 8Mi
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
      volumes:
        {{- include "cnikit.volumes" . | nindent 8 }}
{{- end }}
