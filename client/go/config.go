// Says how a client reaches its cluster: addresses, TLS, credentials and namespace.

package skein

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// Config holds the settings of a [Client]. Without Servers, empty fields come from the environment. With Servers, all
// variables are ignored, so that credentials never go to the wrong cluster.
type Config struct {
	Servers          []string // SKEIN_SERVERS: host:port of one or more nodes. The default is 127.0.0.1:7101.
	OnlyGivenServers bool     // SKEIN_ONLY_GIVEN_SERVERS: never dial the addresses that nodes advertise.
	Namespace        string   // SKEIN_NAMESPACE

	User, Password string // SKEIN_USER, SKEIN_PASSWORD
	Token          string // SKEIN_TOKEN: an API token or a JWT.
	// TokenFunc returns the current token. It is called for each request, concurrently, so it should cache.
	TokenFunc func(context.Context) (string, error)

	// TLS turns TLS on, as do SKEIN_TLS and each of the fields below, which override its settings.
	TLS               *tls.Config
	CAFile            string // SKEIN_CA. The default is the system's CAs.
	CertFile, KeyFile string // SKEIN_CERT, SKEIN_KEY: a client certificate, read again for each connection.
	TLSServerName     string // SKEIN_TLS_SERVER_NAME

	Timeout time.Duration // Limits a call with its retries. The default is 10 s.
	Logger  *slog.Logger  // The default is [slog.Default].
}

var serverPattern = regexp.MustCompile(`^(?:(https?)://)?((?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):(\d+))/?$`)

// resolve fills in the defaults, and checks the result.
func (c *Config) resolve() error {
	if len(c.Servers) == 0 {
		if err := c.readEnvironment(); err != nil {
			return err
		}
	}
	c.Timeout, c.Logger = cmp.Or(c.Timeout, 10*time.Second), cmp.Or(c.Logger, slog.Default())
	given, schemes := strings.Join(c.Servers, ","), map[string]bool{}
	c.Servers = nil
	for server := range strings.SplitSeq(given, ",") {
		if server = strings.TrimSpace(server); server == "" {
			continue
		}
		match := serverPattern.FindStringSubmatch(server)
		if match == nil {
			// The text before an @ may be a password.
			shown := regexp.MustCompile(".*@").ReplaceAllString(server, "...@")
			return invalid("%q is not the address of a node; write host:port", shown)
		}
		if port, err := strconv.ParseUint(match[3], 10, 16); err != nil || port == 0 {
			return invalid("the port of %q must be from 1 to 65535", server)
		}
		c.Servers, schemes[match[1]] = append(c.Servers, match[2]), true
	}
	switch {
	case len(c.Servers) == 0:
		return invalid("no server is given; name at least one as host:port")
	case c.Timeout < 0:
		return invalid("Timeout must not be negative")
	case len(c.Namespace) > 255 || strings.ContainsFunc(c.Namespace, unicode.IsControl):
		return invalid("%q is not a namespace; use up to 255 bytes without control characters", c.Namespace)
	case c.Token == "" && c.TokenFunc == nil && (c.User == "") != (c.Password == ""):
		return invalid("a login needs both a user and a password (SKEIN_USER, SKEIN_PASSWORD)")
	case strings.Contains(c.User, ":"):
		return invalid("the name of a user cannot contain a colon")
	case c.KeyFile != "" && c.CertFile == "":
		return invalid("there is a key, but no client certificate (SKEIN_CERT)")
	case c.TLS == nil && !schemes["https"] && c.CAFile+c.CertFile+c.TLSServerName == "":
		return nil
	case schemes["http"]:
		return invalid("an http:// address asks for plain text, and other settings for TLS; write host:port")
	}
	return c.resolveTLS()
}

func (c *Config) readEnvironment() error {
	c.Servers = []string{cmp.Or(os.Getenv("SKEIN_SERVERS"), "127.0.0.1:7101")}
	for name, field := range map[string]*string{"SKEIN_NAMESPACE": &c.Namespace, "SKEIN_CA": &c.CAFile,
		"SKEIN_CERT": &c.CertFile, "SKEIN_KEY": &c.KeyFile, "SKEIN_TLS_SERVER_NAME": &c.TLSServerName} {
		*field = cmp.Or(*field, os.Getenv(name))
	}
	if c.User+c.Password+c.Token == "" && c.TokenFunc == nil {
		c.User, c.Password, c.Token = os.Getenv("SKEIN_USER"), os.Getenv("SKEIN_PASSWORD"), os.Getenv("SKEIN_TOKEN")
	}
	var usesTLS bool
	for name, field := range map[string]*bool{"SKEIN_TLS": &usesTLS, "SKEIN_ONLY_GIVEN_SERVERS": &c.OnlyGivenServers} {
		switch value := os.Getenv(name); strings.ToLower(value) {
		case "1", "true", "yes", "on":
			*field = true
		case "", "0", "false", "no", "off":
		default:
			return invalid("%s must be 1 or 0, not %q", name, value)
		}
	}
	if usesTLS {
		c.TLS = cmp.Or(c.TLS, &tls.Config{})
	}
	return nil
}

func (c *Config) resolveTLS() error {
	c.TLS = cmp.Or(c.TLS.Clone(), &tls.Config{})
	c.TLS.ServerName = cmp.Or(c.TLSServerName, c.TLS.ServerName)
	if c.CAFile != "" {
		pem, err := readPEM(c.CAFile)
		if err != nil {
			return fmt.Errorf("skein: reading the CA: %w", err)
		}
		if c.TLS.RootCAs = x509.NewCertPool(); !c.TLS.RootCAs.AppendCertsFromPEM(pem) {
			return invalid("the CA has no certificate in the PEM format")
		}
	}
	if c.CertFile != "" {
		c.TLS.GetClientCertificate = c.certificate
		if _, err := c.certificate(nil); err != nil {
			return fmt.Errorf("skein: reading the client certificate: %w", err)
		}
	}
	return nil
}

func (c *Config) certificate(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	cert, certErr := readPEM(c.CertFile)
	key, keyErr := readPEM(cmp.Or(c.KeyFile, c.CertFile))
	pair, err := tls.X509KeyPair(cert, key)
	return &pair, cmp.Or(certErr, keyErr, err)
}

// readPEM also takes the PEM itself, which an error would otherwise print as a file's name.
func readPEM(source string) ([]byte, error) {
	if strings.Contains(source, "-----BEGIN") {
		return []byte(source), nil
	}
	return os.ReadFile(source)
}

// authorization returns the current value of the metadata of that name; empty for an anonymous client.
func (c *Config) authorization(ctx context.Context) (_ string, err error) {
	token := c.Token
	switch {
	case c.TokenFunc != nil:
		if token, err = c.TokenFunc(ctx); err != nil {
			// An outage of the identity provider must not end a worker.
			failure := &Error{Reason: "CREDENTIALS_MISSING", Text: "TokenFunc failed", transient: true}
			return "", fmt.Errorf("%w: %w", failure, err)
		}
	case token == "" && c.User == "":
		return "", nil
	case token == "":
		return "Basic " + base64.StdEncoding.EncodeToString([]byte(c.User+":"+c.Password)), nil
	}
	token = strings.TrimSpace(token) // Files end with a newline.
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", invalid("the token is empty, or has characters that no token has")
	}
	return "Bearer " + token, nil
}
