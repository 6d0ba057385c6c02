"""Certificates, tokens and encryption of stored data. Nothing here opens a connection.

Users import at_rest and secret. The other modules are internal.

tls             Tls: certificate, key and trusted authorities of a process; reloads changed files
secret          SecretTls: credentials derived from the secret of a cluster
identity        which member or client a certificate names, and its role
tokens          tokens for clients without a certificate
authority       creates authorities, certificates and tokens for `geraft certs`, and derives them from secrets
text_files      reads key files in any text encoding
at_rest         EncryptedRepository: encrypted snapshots and backups
signed_pickles  SignedPickles: values in the caches of web sites
"""
