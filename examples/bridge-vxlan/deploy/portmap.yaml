# The conflist of the network with the reference plugin portmap instead of cnikit-portmap, for
# hostPort of containers. The plugin portmap must be in /opt/cni/bin.
#
#   kubectl apply -f portmap.yaml
#   kubectl -n kube-system rollout restart daemonset cnikit
#
# Except for the line of portmap, this is BridgeTemplate of package cni/install.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cnikit
  namespace: kube-system
  labels:
    app.kubernetes.io/name: cnikit
data:
  conflist.template: |
    {
      "cniVersion": "1.0.0",
      "cniVersions": ["1.0.0", "1.1.0"],
      "name": {{json .Name}},
      "plugins": [
        {
          "type": {{json .BridgeType}},
          "bridge": {{json .Bridge}},
          "isGateway": true,
          "isDefaultGateway": {{not .NoDefaultGateway}},
          "forceAddress": {{.ForceAddress}},
          "hairpinMode": {{not .NoHairpin}},
          {{- with .MTU}}
          "mtu": {{.}},
          {{- end}}
          {{- with .ReadyFile}}
          "readyFile": {{json .}},
          {{- end}}
          {{- with .TunnelDevice}}
          "tunnelDevice": {{json .}},
          {{- end}}
          {{- if .AddNeedsReady}}
          "addNeedsReady": true,
          {{- end}}
          "ipam": {
            "type": {{json .IPAMType}},
            {{- with .DataDir}}
            "dataDir": {{json .}},
            {{- end}}
            "ranges": [
              {{- range $i, $set := .RangeSets}}{{if $i}},{{end}}
              [
                {{- range $j, $subnet := $set}}{{if $j}},{{end}}
                {"subnet": {{json .Prefix}}{{if .Gateway.IsValid}}, "gateway": {{json .Gateway}}{{end}}}
                {{- end}}
              ]
              {{- end}}
            ]
          }
        },
        {"type": "portmap", "capabilities": {"portMappings": true}}
        {{- range .Chained}},
        {{json .}}
        {{- end}}
      ]
    }
