import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import javax.security.auth.callback.Callback;
import javax.security.auth.callback.UnsupportedCallbackException;
import javax.security.auth.login.AppConfigurationEntry;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.auth.SaslExtensions;
import org.apache.kafka.common.security.auth.SaslExtensionsCallback;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerTokenCallback;

/** Presents the JAAS option "token" as an OAUTHBEARER token, and the other options as SASL extensions. */
public class StaticTokenHandler implements AuthenticateCallbackHandler {
    static final long LIFETIME_MS = 3_600_000;

    record Token(String value, Set<String> scope, long lifetimeMs, String principalName, Long startTimeMs)
            implements OAuthBearerToken {}

    final Map<String, String> extensions = new HashMap<>();
    String token;

    @Override
    public void configure(Map<String, ?> config, String mechanism, List<AppConfigurationEntry> entries) {
        entries.get(0).getOptions().forEach((key, value) -> extensions.put(key, (String) value));
        token = extensions.remove("token");
    }

    @Override
    public void handle(Callback[] callbacks) throws UnsupportedCallbackException {
        for (var callback : callbacks) {
            if (callback instanceof OAuthBearerTokenCallback c) {
                long now = System.currentTimeMillis();
                c.token(new Token(token, Set.of(), now + LIFETIME_MS, "driver", now));
            } else if (callback instanceof SaslExtensionsCallback c) {
                c.extensions(new SaslExtensions(extensions));
            } else {
                throw new UnsupportedCallbackException(callback);
            }
        }
    }

    @Override
    public void close() {}
}
