import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.util.ArrayList;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.common.utils.internals.Exit;

/** Runs one of Kafka's command-line tools in the driver's JVM, which saves starting a JVM for it. */
class Tool {
    /** Unwinds the stack of a tool that exits. */
    static class Exited extends Error {}

    static Map<String, ?> run(Driver.Command c) throws Exception {
        // A tool may catch Exited and exit again. The future keeps the first exit code.
        var exitCode = new CompletableFuture<Integer>();
        Exit.setExitProcedure((code, message) -> {
            exitCode.complete(code);
            throw new Exited();
        });
        var shutdownHooks = new ArrayList<Runnable>();
        Exit.setShutdownHookAdder((name, hook) -> shutdownHooks.add(hook));

        var stdout = System.out;
        var stderr = System.err;
        var output = new ByteArrayOutputStream();
        System.setIn(new ByteArrayInputStream(Objects.requireNonNullElse(c.input(), "").getBytes(UTF_8)));
        System.setOut(new PrintStream(output, true, UTF_8));
        System.setErr(System.out);
        try {
            var main = Class.forName(c.mainClass()).getMethod("main", String[].class);
            main.invoke(null, (Object) c.args().toArray(String[]::new));
        } catch (InvocationTargetException e) {
            if (!(e.getCause() instanceof Exited)) {
                throw e;
            }
        } finally {
            shutdownHooks.forEach(Runnable::run);
            System.setOut(stdout);
            System.setErr(stderr);
        }
        var text = output.toString(UTF_8);
        int code = exitCode.getNow(0);
        return code == 0 ? Map.of("output", text) : Map.of("error", "exit code " + code + "\n" + text);
    }
}
