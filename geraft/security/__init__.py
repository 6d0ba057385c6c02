"""Certificates, tokens and encryption of stored data. Nothing here opens a connection.

tls         Tls: certificate, key and trusted authorities of a process; reloads changed files
identity    which member or client a certificate names, and its role
tokens      tokens for clients without a certificate
authority   creates authorities, certificates and tokens for `geraft certs`; needs the extra `tls`
text_files  reads key files in any text encoding
at_rest     EncryptedRepository: encrypted snapshots and backups; needs the extra `tls`
"""
