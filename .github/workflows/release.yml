# Publishes ghcr.io/OWNER/keepstep-{server,worker,gpu} and oci://ghcr.io/OWNER/charts/keepstep. The version comes from pyproject.toml.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read
  packages: write

jobs:
  publish:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: names
        name: Check the tag, and point the chart to our images
        run: |
          version=$(python3 -c 'import tomllib; print(tomllib.load(open("pyproject.toml", "rb"))["project"]["version"])')
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but pyproject.toml has $version. Nothing was published. Correct one of them."
            exit 1
          fi
          registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          sed -i -E "s,^(  registry:) \S+,\1 $registry," deploy/helm/keepstep/values.yaml
          printf 'VERSION=%s\nREGISTRY=%s\n' "$version" "$registry" >> "$GITHUB_ENV"
      - name: Make room for the CUDA build of PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - id: build
        name: Build everything before anything is published
        run: |
          build() {
            docker build -f deploy/containers/Dockerfile --target "$1" -t "$REGISTRY/keepstep-$1:$VERSION" "${@:2}" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
            docker run --rm "$REGISTRY/keepstep-$1:$VERSION" keepstep up --help
          }
          build server
          build worker --build-arg PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu
          build gpu
          helm package deploy/helm/keepstep --version "$VERSION" --app-version "$VERSION"
      - id: push
        name: Publish the images, then the chart that needs them
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker push "$REGISTRY/keepstep-server:$VERSION"
          docker push "$REGISTRY/keepstep-worker:$VERSION"
          docker push "$REGISTRY/keepstep-gpu:$VERSION"
          helm push "keepstep-$VERSION.tgz" "oci://$REGISTRY/charts"
