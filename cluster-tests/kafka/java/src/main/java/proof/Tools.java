package proof;

import java.io.BufferedReader;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.common.utils.internals.Exit;

/** Runs many tools in one JVM. A line of input has a class, its input and its arguments, separated by tabs. */
public final class Tools {
  private Tools() {}

  public static void main(String[] arguments) throws Exception {
    var commands = new BufferedReader(new InputStreamReader(System.in));
    PrintStream results = System.out;
    for (String line = commands.readLine(); line != null; line = commands.readLine()) {
      String[] words = line.split("\t");
      System.setIn(new ByteArrayInputStream(words[1].replace(' ', '\n').getBytes()));
      results.println(run(Class.forName(words[0]), Arrays.copyOfRange(words, 2, words.length)));
    }
    System.exit(0);
  }

  /** Returns what the tool prints, and a last line with its exit status. */
  private static String run(Class<?> tool, String[] arguments) throws Exception {
    var output = new ByteArrayOutputStream();
    System.setOut(new PrintStream(output, true));
    System.setErr(new PrintStream(output, true));
    // The first exit counts: some tools catch the error below, and exit again.
    var result = new CompletableFuture<String>();
    Exit.setExitProcedure((status, message) -> {
      result.complete(output + "\nexit " + status);
      throw new Error("the tool has exited");
    });
    List<Runnable> hooks = new ArrayList<>();
    Exit.setShutdownHookAdder((name, hook) -> hooks.add(hook));
    try {
      tool.getMethod("main", String[].class).invoke(null, (Object) arguments);
    } catch (InvocationTargetException thrown) {
      result.complete(output.toString() + thrown.getCause() + "\nexit 1");
    }
    hooks.forEach(Runnable::run);
    return result.getNow(output + "\nexit 0");
  }
}
