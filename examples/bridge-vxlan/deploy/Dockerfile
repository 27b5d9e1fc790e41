# Builds the image of the DaemonSet with a container engine. mkimage, next to this file, builds the
# same image without an engine. Run at the root of the repository:
#
#   docker build -f examples/bridge-vxlan/deploy/Dockerfile -t localhost/cnikit:dev .
#
# For several architectures, without emulation: docker buildx build --platform linux/amd64,linux/arm64
#
# The tag 1 is the newest release of Go. GO_IMAGE may be any image with the version of go.mod or a
# newer one.
ARG GO_IMAGE=golang:1

FROM --platform=${BUILDPLATFORM:-linux} ${GO_IMAGE} AS build
WORKDIR /src
COPY . .
ENV CGO_ENABLED=0 GOTOOLCHAIN=auto GOFLAGS="-trimpath -buildvcs=false -mod=mod"
# go.mod names the lowest versions that work, which lack later fixes. NEWEST=false keeps them.
ARG NEWEST=true
RUN [ "${NEWEST}" = false ] || go get $(go list -m -f '{{if not (or .Main .Indirect)}}{{.Path}}@latest{{end}}' all)
ARG TARGETARCH
ENV GOARCH=${TARGETARCH}
# "cnikit-agent version" prints it: --build-arg VERSION=$(git describe --tags --always)
ARG VERSION
RUN go build -ldflags="-s -w -X main.version=${VERSION}" -o /out/ ./examples/bridge-vxlan/cnikit-agent ./examples/bridge-vxlan/cnikit-bridge
RUN ln -s cnikit-bridge /out/cnikit-ipam
RUN ln -s cnikit-bridge /out/cnikit-loopback
RUN ln -s cnikit-bridge /out/cnikit-portmap
RUN ln -s cnikit-bridge /out/cnikit-ptp

# The image has only two static programs, without a shell, libraries or files of a distribution.
FROM scratch
COPY --from=build /out/ /bin/
ENV PATH=/bin
ENTRYPOINT ["/bin/cnikit-agent"]
