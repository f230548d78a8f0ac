package proof;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import org.apache.kafka.tools.ConsumerPerformance;

/** Runs Kafka's own tool with each line of input as its arguments, so that later reads find its code compiled. */
public final class Reads {
  private Reads() {}

  /** Prints {@code done} after each read. */
  public static void main(String[] arguments) throws IOException {
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      ConsumerPerformance.main(line.split(" "));
      System.out.println("done");
    }
  }
}
