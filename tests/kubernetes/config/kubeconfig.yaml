apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://$control_plane:6443", certificate-authority: ca.pem}}]
users: [{name: admin, user: {token: "$token"}}]
