# For the tests, and for the API server, which wants a main one to ask and is given itself.
apiVersion: v1
kind: Config
current-context: test
contexts:
  - { name: test, context: { cluster: test, user: root } }
clusters:
  - { name: test, cluster: { server: "https://ADDRESS", certificate-authority: ca.crt } }
users:
  - { name: root, user: { client-certificate: root.crt, client-key: root.key } }
